/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of the module while its only server is stopped, and after the server resumes.
 * KEYMOOT_SERVER_PID identifies the server, and KEYMOOT_CONF must set a short timeout.
 */
#include "tests/module/loop/loop.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static CK_MECHANISM ecdsa = {CKM_ECDSA_SHA256, NULL, 0};

static CK_RV sign(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE key)
{
    CK_BYTE out[64];
    CK_ULONG n = sizeof(out);
    CK_RV rv = F->C_SignInit(s, &ecdsa, key);

    return rv != CKR_OK ? rv : F->C_Sign(s, BYTES("text"), out, &n);
}

static void calls_fail_during_an_outage_and_sessions_survive(void **state)
{
    CK_SESSION_HANDLE s = loop_login();
    CK_OBJECT_HANDLE public;
    CK_OBJECT_HANDLE private;
    CK_SESSION_INFO info;
    CK_RV rv;

    (void)state;

    loop_ec_pair(s, "outage", true, &public, &private);
    assert_int_equal(sign(s, private), CKR_OK);
    loop_signal_server(SIGSTOP);
    rv = sign(s, private);

    /* Each of these would take a whole timeout if it waited, and the test would not end. */
    for (int i = 0; i < 10000 && rv == CKR_DEVICE_ERROR; i++)
        rv = sign(s, private);
    loop_signal_server(SIGCONT);
    assert_int_equal(rv, CKR_DEVICE_ERROR);
    OK(C_GetSessionInfo(s, &info));
    assert_int_equal(info.state, CKS_RW_USER_FUNCTIONS);
    assert_int_equal(sign(s, private), CKR_OK); /* session, login and handle remain valid */
    OK(C_DestroyObject(s, private));
    OK(C_DestroyObject(s, public));
}

/* Opening a session and computing a digest are local operations. */
static void local_operations_work_during_an_outage(void **state)
{
    CK_SESSION_HANDLE s = loop_open(0);
    CK_SESSION_HANDLE t = 0;
    CK_MECHANISM sha256 = {CKM_SHA256, NULL, 0};
    CK_BYTE hash[32];
    CK_ULONG n = sizeof(hash);
    CK_RV opened;
    CK_RV digested;
    CK_RV random;

    (void)state;

    OK(C_GenerateRandom(s, hash, 8));
    loop_signal_server(SIGSTOP);
    opened = F->C_OpenSession(loop_slot, CKF_SERIAL_SESSION, NULL, NULL, &t);
    digested = F->C_DigestInit(s, &sha256);
    if (digested == CKR_OK)
        digested = F->C_Digest(s, BYTES("text"), hash, &n);

    usleep(1000 * 1000); /* the lifetime of a server's seed */
    random = F->C_GenerateRandom(s, hash, 8);
    loop_signal_server(SIGCONT);
    assert_int_equal(opened, CKR_OK);
    assert_int_equal(digested, CKR_OK);
    assert_int_equal(random, CKR_DEVICE_ERROR);
    OK(C_GenerateRandom(s, hash, 8));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(calls_fail_during_an_outage_and_sessions_survive),
        cmocka_unit_test(local_operations_work_during_an_outage),
    };

    return cmocka_run_group_tests(tests, loop_setup, loop_teardown);
}
