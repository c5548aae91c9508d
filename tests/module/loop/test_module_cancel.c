/* SPDX-License-Identifier: Apache-2.0
 *
 * End-to-end tests of threads that the application cancels while they use the module.
 */
#include "tests/module/loop/loop.h"
#include "tests/unit/wait.h"

#include <pthread.h>
#include <stdatomic.h>
#include <sys/wait.h>

#define THREADS 24 /* enough to trigger batching (common/client/batch.h) */

static CK_OBJECT_HANDLE private;
static atomic_uint n_signatures;
static atomic_uint n_failures;

/* Cancellation leaves the stack's redzones poisoned. ASan then reports its own removal of the
 * thread's alternate signal stack as an overflow, so this program runs without such stacks. */
__attribute__((visibility("default"))) const char *__asan_default_options(void);
const char *__asan_default_options(void)
{
    return "use_sigaltstack=0";
}

static int setup(void **state)
{
    CK_OBJECT_HANDLE public;
    int rv = loop_setup(state);

    alarm(WAIT_TIMEOUT_S); /* a lock that a canceled thread has kept blocks forever */
    loop_ec_pair(loop_login(), "canceled", false /* on_token */, &public, &private);
    return rv;
}

static CK_RV sign(CK_SESSION_HANDLE session)
{
    CK_BYTE signature[64];
    CK_ULONG len = sizeof(signature);
    CK_RV rv = F->C_SignInit(session, &(CK_MECHANISM){CKM_ECDSA_SHA256, NULL, 0}, private);

    return rv != CKR_OK ? rv : F->C_Sign(session, BYTES("text"), signature, &len);
}

static void *join(pthread_t thread)
{
    void *result = NULL;

    assert_int_equal(pthread_join(thread, &result), 0);
    return result;
}

static void *sign_forever(void *session)
{
    for (;;) {
        if (sign(*(CK_SESSION_HANDLE *)session) == CKR_OK)
            n_signatures++;
        else
            n_failures++;
        pthread_testcancel();
    }

    return NULL;
}

static void canceled_threads_leave_their_sessions_and_batches_usable(void **state)
{
    CK_SESSION_HANDLE sessions[THREADS];
    pthread_t threads[THREADS];

    (void)state;
    for (int i = 0; i < THREADS; i++) {
        sessions[i] = loop_open(0);
        assert_int_equal(pthread_create(&threads[i], NULL, sign_forever, &sessions[i]), 0);
    }

    for (int i = 0; i < THREADS; i++) {
        const unsigned before = n_signatures;

        WAIT_UNTIL(n_signatures > before + THREADS || n_failures > 0);
        pthread_cancel(threads[i]);
        assert_ptr_equal(join(threads[i]), PTHREAD_CANCELED);
        assert_int_equal(sign(sessions[i]), CKR_OK);
    }

    assert_int_equal(n_failures, 0);
}

static void *wait_for_event(void *arg)
{
    CK_SLOT_ID slot;

    pthread_cancel(pthread_self());
    (void)F->C_WaitForSlotEvent(0, &slot, NULL);
    return arg;
}

static void a_wait_for_an_event_can_be_canceled(void **state)
{
    pthread_t thread;

    (void)state;
    assert_int_equal(pthread_create(&thread, NULL, wait_for_event, NULL), 0);
    assert_ptr_equal(join(thread), PTHREAD_CANCELED);

    OK(C_Finalize(NULL));
    OK(C_Initialize(NULL));
}

/* Each step opens or closes a file or a socket, which is a cancellation point. */
static void *restart_while_canceled(void *ret_has_finished)
{
    CK_SESSION_HANDLE session;
    CK_BYTE bytes[8];

    pthread_cancel(pthread_self());
    *(bool *)ret_has_finished =
        F->C_Finalize(NULL) == CKR_OK && F->C_Initialize(NULL) == CKR_OK &&
        F->C_OpenSession(loop_slot, CKF_SERIAL_SESSION, NULL, NULL, &session) == CKR_OK &&
        F->C_Login(session, CKU_USER, loop_pin(), loop_pin_len()) == CKR_OK &&
        F->C_GenerateRandom(session, bytes, sizeof(bytes)) == CKR_OK;

    pthread_testcancel();
    return NULL;
}

static void a_cancellation_takes_effect_after_the_calls(void **state)
{
    bool has_finished = false;
    pthread_t thread;
    int status = 0;

    (void)state;
    assert_int_equal(pthread_create(&thread, NULL, restart_while_canceled, &has_finished), 0);
    assert_ptr_equal(join(thread), PTHREAD_CANCELED);
    assert_true(has_finished);

    /* A fork waits for all threads that are inside the module. */
    const pid_t child = fork();
    if (child == 0)
        _exit(0);
    assert_int_equal(waitpid(child, &status, 0), child);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(canceled_threads_leave_their_sessions_and_batches_usable),
        cmocka_unit_test(a_cancellation_takes_effect_after_the_calls),
        cmocka_unit_test(a_wait_for_an_event_can_be_canceled),
    };

    return cmocka_run_group_tests(tests, setup, loop_teardown);
}
