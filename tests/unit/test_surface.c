/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests against the fake token of fake_client.h: interface lists, cancellation, saved operation
 * states, dual-function and message-based operations, slot events and mechanism lists.
 */
#include "tests/unit/fake_client.h"
#include "common/util/clock.h"

#include <openssl/evp.h>
#include <pthread.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static CK_SESSION_HANDLE s;
static CK_OBJECT_HANDLE aes;
static CK_OBJECT_HANDLE public;
static CK_OBJECT_HANDLE private;
static uint8_t iv[16] = "initial  vector";
static CK_MECHANISM cbc = {CKM_AES_CBC, iv, 16};
static CK_MECHANISM sha256 = {CKM_SHA256, NULL, 0};
static CK_MECHANISM ecdsa = {CKM_ECDSA_SHA256, NULL, 0};

#define RV(call, rv) assert_int_equal(call, rv)
#define OK(call) RV(call, CKR_OK)
#define BYTES(text) (CK_BYTE *)(text), strlen(text)
#define PKCS11 (CK_UTF8CHAR *)"PKCS 11"

static int setup(void **state)
{
    (void)state;
    fake_start();
    s = fake_open(true);
    fake_login(s);
    aes = fake_find(s, CKO_SECRET_KEY);
    public = fake_find(s, CKO_PUBLIC_KEY);
    private = fake_find(s, CKO_PRIVATE_KEY);
    return 0;
}

static int teardown(void **state)
{
    (void)state;
    fake_stop();
    return 0;
}

static void check_list(const void *list, size_t n)
{
    void *const *functions = (void *const *)list + 1;

    for (size_t i = 0; i < n; i++)
        assert_non_null(functions[i]);
}

static void three_interfaces_are_complete(void **state)
{
    const struct {
        CK_VERSION version;
        size_t n;
    } expected[] = {{{3, 2}, 104}, {{3, 0}, 92}, {{2, 40}, 68}};

    CK_INTERFACE list[3];
    CK_INTERFACE *one = NULL;
    CK_FUNCTION_LIST *old = NULL;
    CK_FUNCTION_LIST_3_2 *new;
    CK_INFO info;
    CK_ULONG n = 2;

    (void)state;

    RV(C_GetInterfaceList(list, &n), CKR_BUFFER_TOO_SMALL);
    assert_int_equal(n, 3);
    OK(C_GetInterfaceList(list, &n));
    OK(C_GetFunctionList(&old));

    for (size_t i = 0; i < 3; i++) {
        assert_string_equal((char *)list[i].pInterfaceName, "PKCS 11");
        assert_int_equal(list[i].flags, CKF_INTERFACE_FORK_SAFE);
        OK(C_GetInterface(PKCS11, (CK_VERSION *)&expected[i].version, &one,
                          CKF_INTERFACE_FORK_SAFE));
        assert_ptr_equal(one->pFunctionList, list[i].pFunctionList);
        check_list(one->pFunctionList, expected[i].n);
        OK(((CK_FUNCTION_LIST *)one->pFunctionList)->C_GetInfo(&info));
        assert_memory_equal(&info.cryptokiVersion, &expected[i].version, sizeof(CK_VERSION));
        assert_memory_equal(one->pFunctionList, &expected[i].version, sizeof(CK_VERSION));
    }

    assert_ptr_equal(old, list[2].pFunctionList);
    OK(C_GetInterface(NULL, NULL, &one, 0));
    new = one->pFunctionList;
    assert_int_equal(new->version.minor, 2);
    assert_ptr_equal(new->C_UnwrapKeyAuthenticated, C_UnwrapKeyAuthenticated);
    assert_ptr_equal(new->C_LoginUser, C_LoginUser);
    RV(C_GetInterface((CK_UTF8CHAR *)"Vendor", NULL, &one, 0), CKR_FUNCTION_FAILED);
    RV(C_GetInterface(PKCS11, &(CK_VERSION){3, 7}, &one, 0), CKR_FUNCTION_FAILED);
    RV(C_GetInterface(PKCS11, NULL, &one, 0x80), CKR_FUNCTION_FAILED);
}

static void unsupported_functions_return_the_standard_errors(void **state)
{
    CK_SESSION_HANDLE other;
    CK_FLAGS flags = 77;
    CK_ULONG id;

    (void)state;

    RV(C_GetFunctionStatus(0), CKR_FUNCTION_NOT_PARALLEL);
    RV(C_CancelFunction(0), CKR_FUNCTION_NOT_PARALLEL);
    OK(C_SeedRandom(s, BYTES("x")));
    RV(C_OpenSession(FAKE_SLOT, CKF_SERIAL_SESSION | CKF_ASYNC_SESSION, NULL, NULL, &other),
       CKR_SESSION_ASYNC_NOT_SUPPORTED);
    RV(C_AsyncComplete(s, (CK_UTF8CHAR *)"C_Sign", NULL), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_AsyncComplete(4711, (CK_UTF8CHAR *)"C_Sign", NULL), CKR_SESSION_HANDLE_INVALID);
    RV(C_AsyncGetID(s, (CK_UTF8CHAR *)"C_Sign", &id), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_AsyncGetID(s, NULL, &id), CKR_ARGUMENTS_BAD);
    RV(C_AsyncJoin(s, (CK_UTF8CHAR *)"C_Sign", 1, NULL, 0), CKR_SAVED_STATE_INVALID);
    OK(C_GetSessionValidationFlags(s, CKS_LAST_VALIDATION_OK, &flags));
    assert_int_equal(flags, 0);
    RV(C_GetSessionValidationFlags(s, 9, &flags), CKR_ARGUMENTS_BAD);
    RV(C_GetSessionValidationFlags(s, CKS_LAST_VALIDATION_OK, NULL), CKR_ARGUMENTS_BAD);
}

static void login_user_requires_an_empty_user_name(void **state)
{
    (void)state;
    OK(C_Logout(s));
    RV(C_LoginUser(s, CKU_USER, BYTES(FAKE_PIN), BYTES("somebody")), CKR_ARGUMENTS_BAD);
    RV(C_LoginUser(4711, CKU_USER, BYTES(FAKE_PIN), BYTES("somebody")), CKR_SESSION_HANDLE_INVALID);
    OK(C_LoginUser(s, CKU_USER, BYTES(FAKE_PIN), NULL, 0));
    RV(C_LoginUser(s, CKU_USER, BYTES(FAKE_PIN), NULL, 0), CKR_USER_ALREADY_LOGGED_IN);
}

/* An Init call with a NULL mechanism cancels an operation, and so does C_SessionCancel. */
static void operations_are_canceled(void **state)
{
    uint8_t out[64];
    CK_ULONG n = sizeof(out);

    (void)state;

    OK(C_EncryptInit(s, &cbc, aes));
    RV(C_EncryptInit(s, &cbc, aes), CKR_OPERATION_ACTIVE);
    OK(C_EncryptInit(s, NULL, 0));
    RV(C_EncryptUpdate(s, BYTES("x"), out, &n), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_EncryptInit(s, NULL, 0), CKR_ARGUMENTS_BAD); /* nothing to cancel */

    OK(C_SignInit(s, &ecdsa, private));
    OK(C_DigestInit(s, &sha256));
    OK(C_VerifyInit(s, &ecdsa, public));
    OK(C_FindObjectsInit(s, NULL, 0));
    OK(C_SessionCancel(s, 0));
    OK(C_SignUpdate(s, BYTES("x")));
    OK(C_SessionCancel(s, CKF_SIGN | CKF_FIND_OBJECTS | CKF_DECRYPT | CKF_WRAP));
    RV(C_SignUpdate(s, BYTES("x")), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_FindObjectsFinal(s), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_DigestUpdate(s, BYTES("x"))); /* the other operations continue */
    OK(C_VerifyUpdate(s, BYTES("x")));
    OK(C_SessionCancel(s, ~0UL));
    RV(C_DigestUpdate(s, BYTES("x")), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_VerifyUpdate(s, BYTES("x")), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_SessionCancel(4711, 0), CKR_SESSION_HANDLE_INVALID);
}

/* --- saved states --- */

static void digest_of(const char *text, uint8_t ret[32])
{
    EVP_Digest(text, strlen(text), ret, NULL, EVP_sha256(), NULL);
}

static void a_saved_digest_resumes_in_another_session(void **state)
{
    CK_SESSION_HANDLE other = fake_open(false);
    uint8_t saved[512];
    uint8_t out[32];
    uint8_t expected[32];
    CK_ULONG n = 0;
    CK_ULONG out_len = 32;

    (void)state;

    digest_of("one two three", expected);
    RV(C_GetOperationState(s, NULL, &n), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_DigestInit(s, &sha256));
    OK(C_DigestUpdate(s, BYTES("one ")));
    OK(C_DigestUpdate(s, BYTES("two ")));
    OK(C_GetOperationState(s, NULL, &n));
    assert_int_equal(n, 4 + 8 + 16 + 8 + 32);
    n--;
    RV(C_GetOperationState(s, saved, &n), CKR_BUFFER_TOO_SMALL);
    OK(C_GetOperationState(s, saved, &n));
    OK(C_DigestUpdate(s, BYTES("three"))); /* saving changed nothing */
    OK(C_DigestFinal(s, out, &out_len));
    assert_memory_equal(out, expected, 32);

    OK(C_DigestInit(other, &sha256));
    OK(C_DigestUpdate(other, BYTES("gone")));
    OK(C_SetOperationState(other, saved, n, 0, 0));
    OK(C_DigestUpdate(other, BYTES("three")));
    OK(C_DigestFinal(other, out, &out_len));
    assert_memory_equal(out, expected, 32);
    OK(C_SetOperationState(s, saved, n, 0, 0)); /* a state can be restored twice */
    RV(C_Digest(s, BYTES("three"), out, &out_len), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_SetOperationState(s, saved, n, aes, 0), CKR_KEY_NOT_NEEDED);
    RV(C_SetOperationState(s, NULL, n, 0, 0), CKR_ARGUMENTS_BAD);
}

static void a_damaged_state_is_refused(void **state)
{
    uint8_t saved[512];
    CK_ULONG n = sizeof(saved);

    (void)state;

    OK(C_DigestInit(s, &sha256));
    OK(C_DigestUpdate(s, BYTES("something")));
    OK(C_GetOperationState(s, saved, &n));

    for (CK_ULONG i = 0; i < n; i++) {
        saved[i] ^= 1;
        RV(C_SetOperationState(s, saved, n, 0, 0), CKR_SAVED_STATE_INVALID);
        saved[i] ^= 1;
        RV(C_SetOperationState(s, saved, i, 0, 0), CKR_SAVED_STATE_INVALID);
    }

    OK(C_DigestUpdate(s, BYTES("more"))); /* the active digest is unaffected */
    OK(C_SetOperationState(s, saved, n, 0, 0));
}

static void some_states_cannot_be_saved(void **state)
{
    static uint8_t part[1024];
    CK_ULONG n = 0;

    (void)state;

    OK(C_DigestInit(s, &sha256));
    for (int i = 0; i < 64; i++)
        OK(C_DigestUpdate(s, part, sizeof(part)));
    OK(C_GetOperationState(s, NULL, &n));
    OK(C_DigestUpdate(s, part, 1));
    RV(C_GetOperationState(s, NULL, &n), CKR_STATE_UNSAVEABLE);
    OK(C_SessionCancel(s, CKF_DIGEST));
    OK(C_DigestInit(s, &sha256));
    OK(C_GetOperationState(s, NULL, &n));
    OK(C_SignInit(s, &ecdsa, private));
    RV(C_GetOperationState(s, NULL, &n), CKR_STATE_UNSAVEABLE);
    OK(C_SessionCancel(s, CKF_DIGEST));
    RV(C_GetOperationState(s, NULL, &n), CKR_STATE_UNSAVEABLE);
    RV(C_GetOperationState(s, NULL, NULL), CKR_ARGUMENTS_BAD);
}

static void a_sensitive_key_is_not_digested(void **state)
{
    (void)state;
    RV(C_DigestKey(s, aes), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_DigestInit(s, &sha256));
    RV(C_DigestKey(s, aes), CKR_KEY_INDIGESTIBLE);
    OK(C_DigestInit(s, &sha256));
    RV(C_DigestKey(s, public), CKR_KEY_INDIGESTIBLE);
    OK(C_DigestInit(s, &sha256));
    RV(C_DigestKey(s, 4711), CKR_KEY_HANDLE_INVALID);
}

/* --- dual-function operations --- */

static void one_pass_encrypts_and_digests(void **state)
{
    char text[] = "forty bytes of plaintext, more or less..";
    uint8_t out[64];
    uint8_t hash[32];
    uint8_t expected[32];
    uint8_t cipher[64];
    CK_ULONG n = sizeof(out);
    CK_ULONG m;
    CK_ULONG hash_len = 32;

    (void)state;

    digest_of(text, expected);
    RV(C_DigestEncryptUpdate(s, BYTES("x"), out, &n), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_DigestInit(s, &sha256));
    RV(C_DigestEncryptUpdate(s, BYTES("x"), out, &n), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_EncryptInit(s, &(CK_MECHANISM){CKM_AES_CBC_PAD, iv, 16}, aes));
    OK(C_DigestEncryptUpdate(s, BYTES(text), NULL, &n)); /* length query */
    assert_int_equal(n, 32);
    n = 31;
    RV(C_DigestEncryptUpdate(s, BYTES(text), out, &n), CKR_BUFFER_TOO_SMALL);
    memcpy(out, text, 40);
    n = sizeof(out);
    OK(C_DigestEncryptUpdate(s, out, 40, out, &n)); /* in place: digests the plaintext */
    m = sizeof(out) - n;
    OK(C_EncryptFinal(s, out + n, &m));
    OK(C_DigestFinal(s, hash, &hash_len));
    assert_memory_equal(hash, expected, 32);
    assert_int_equal(fake_aes("AES-256-CBC", true, true, iv, (uint8_t *)text, 40, cipher), n + m);
    assert_memory_equal(out, cipher, n + m);

    OK(C_DigestInit(s, &sha256));
    OK(C_DecryptInit(s, &(CK_MECHANISM){CKM_AES_CBC_PAD, iv, 16}, aes));
    n = sizeof(out);
    OK(C_DecryptDigestUpdate(s, cipher, 48, out, &n));
    assert_int_equal(n, 32);
    m = sizeof(out) - n;
    OK(C_DecryptFinal(s, out + n, &m));
    OK(C_DigestUpdate(s, out + n, m));
    OK(C_DigestFinal(s, hash, &hash_len));
    assert_memory_equal(hash, expected, 32);
    assert_memory_equal(out, text, 40);
}

static void one_pass_signs_and_verifies(void **state)
{
    uint8_t text[32] = "two blocks of text, all in all.";
    uint8_t out[32];
    uint8_t plain[32];
    uint8_t signature[64];
    CK_ULONG n = sizeof(out);
    CK_ULONG signature_len = 64;

    (void)state;

    OK(C_EncryptInit(s, &cbc, aes));
    OK(C_SignInit(s, &ecdsa, private));
    OK(C_SignEncryptUpdate(s, text, 32, out, &n));
    OK(C_SignFinal(s, signature, &signature_len));
    OK(C_EncryptFinal(s, NULL, &n));
    OK(C_SessionCancel(s, CKF_ENCRYPT));

    OK(C_DecryptInit(s, &cbc, aes));
    OK(C_VerifyInit(s, &ecdsa, public));
    n = sizeof(plain);
    OK(C_DecryptVerifyUpdate(s, out, 32, plain, &n));
    assert_memory_equal(plain, text, 32);
    OK(C_VerifyFinal(s, signature, 64));

    /* A failure terminates the cipher operation, and no data reaches the signature. */
    OK(C_SessionCancel(s, CKF_DECRYPT));
    OK(C_EncryptInit(s, &cbc, aes));
    OK(C_SignInit(s, &ecdsa, private));
    fake.refusal = CKR_DEVICE_ERROR;
    n = sizeof(out);
    RV(C_SignEncryptUpdate(s, text, 32, out, &n), CKR_DEVICE_ERROR);
    RV(C_EncryptFinal(s, out, &n), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_SignFinal(s, signature, &signature_len));
    OK(C_VerifyInit(s, &ecdsa, public));
    OK(C_Verify(s, NULL, 0, signature, 64));
}

/* --- signatures --- */

static void sign(const char *text, uint8_t ret[64])
{
    CK_ULONG n = 64;

    OK(C_SignInit(s, &ecdsa, private));
    OK(C_Sign(s, BYTES(text), ret, &n));
}

static void verify_signature_takes_the_signature_at_init(void **state)
{
    uint8_t signature[64];

    (void)state;

    sign("text in parts", signature);
    OK(C_VerifySignatureInit(s, &ecdsa, public, signature, 64));
    /* C_VerifyUpdate requires C_VerifyInit. */
    RV(C_VerifyUpdate(s, BYTES("text")), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_VerifyInit(s, &ecdsa, public), CKR_OPERATION_ACTIVE);
    OK(C_VerifySignature(s, BYTES("text in parts")));
    RV(C_VerifySignature(s, BYTES("text in parts")), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_VerifySignatureInit(s, &ecdsa, public, signature, 64));
    OK(C_VerifySignatureUpdate(s, BYTES("text ")));
    OK(C_VerifySignatureUpdate(s, NULL, 0));
    OK(C_VerifySignatureUpdate(s, BYTES("in parts")));
    OK(C_VerifySignatureFinal(s));
    OK(C_VerifySignatureInit(s, &ecdsa, public, signature, 64));
    OK(C_VerifySignatureUpdate(s, BYTES("text ")));
    RV(C_VerifySignature(s, BYTES("in parts")), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_VerifySignatureFinal(s), CKR_OPERATION_NOT_INITIALIZED); /* the error terminated it */

    signature[5] ^= 1;
    OK(C_VerifySignatureInit(s, &ecdsa, public, signature, 64));
    RV(C_VerifySignature(s, BYTES("text in parts")), CKR_SIGNATURE_INVALID);
    OK(C_VerifySignatureInit(s, &ecdsa, public, signature, 63));
    RV(C_VerifySignature(s, BYTES("text in parts")), CKR_SIGNATURE_LEN_RANGE);
    RV(C_VerifySignatureInit(s, &ecdsa, public, NULL, 64), CKR_ARGUMENTS_BAD);
    OK(C_VerifySignatureInit(s, &ecdsa, public, signature, 64));
    OK(C_VerifySignatureInit(s, NULL, 0, NULL, 0));
    OK(C_VerifyInit(s, &ecdsa, public));
    RV(C_VerifySignature(s, BYTES("x")), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_Verify(s, BYTES("text in parts"), signature, 64), CKR_SIGNATURE_INVALID);
}

static void many_messages_are_signed_under_one_key(void **state)
{
    uint8_t one[64];
    uint8_t two[64];
    CK_ULONG n = 0;

    (void)state;

    RV(C_SignMessage(s, NULL, 0, BYTES("one"), one, &n), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_MessageSignFinal(s), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_MessageSignInit(s, &ecdsa, private));
    RV(C_MessageSignInit(s, &ecdsa, private), CKR_OPERATION_ACTIVE);
    OK(C_SignMessage(s, NULL, 0, BYTES("one"), NULL, &n));
    assert_int_equal(n, 64);
    n = 63;
    RV(C_SignMessage(s, NULL, 0, BYTES("one"), one, &n), CKR_BUFFER_TOO_SMALL);
    OK(C_SignMessage(s, NULL, 0, BYTES("one"), one, &n));
    RV(C_SignMessageNext(s, NULL, 0, BYTES("two"), two, &n), CKR_OPERATION_NOT_INITIALIZED);
    OK(C_SignMessageBegin(s, NULL, 0));
    RV(C_SignMessageBegin(s, NULL, 0), CKR_OPERATION_ACTIVE);
    RV(C_SignMessage(s, NULL, 0, BYTES("one"), one, &n), CKR_OPERATION_ACTIVE);
    OK(C_SignMessageNext(s, NULL, 0, BYTES("tw"), NULL, NULL));
    RV(C_MessageSignFinal(s), CKR_OPERATION_ACTIVE);
    OK(C_SignMessageNext(s, NULL, 0, BYTES("o"), NULL, &n)); /* length query */
    OK(C_SignMessageNext(s, NULL, 0, BYTES("o"), two, &n));
    RV(C_SignMessage(s, "parameter", 9, BYTES("one"), one, &n), CKR_MECHANISM_PARAM_INVALID);
    fake.refusal = CKR_DEVICE_ERROR;
    /* The error ends this message, but the operation remains active. */
    RV(C_SignMessage(s, NULL, 0, BYTES("lost"), one + 0, &n), CKR_DEVICE_ERROR);
    OK(C_SignMessage(s, NULL, 0, BYTES("one"), one, &n));
    OK(C_MessageSignFinal(s));

    OK(C_MessageVerifyInit(s, &ecdsa, public));
    OK(C_VerifyMessage(s, NULL, 0, BYTES("one"), one, 64));
    RV(C_VerifyMessage(s, NULL, 0, BYTES("two"), one, 64), CKR_SIGNATURE_INVALID);
    OK(C_VerifyMessageBegin(s, NULL, 0));
    OK(C_VerifyMessageNext(s, NULL, 0, BYTES("t"), NULL, 0));
    RV(C_VerifyMessage(s, NULL, 0, BYTES("one"), one, 64), CKR_OPERATION_ACTIVE);
    OK(C_VerifyMessageNext(s, NULL, 0, BYTES("wo"), two, 64));
    OK(C_VerifyMessage(s, NULL, 0, BYTES("two"), two, 64));
    OK(C_MessageVerifyFinal(s));
    OK(C_MessageVerifyInit(s, &ecdsa, public));
    OK(C_MessageVerifyInit(s, NULL, 0));
    RV(C_MessageVerifyFinal(s), CKR_OPERATION_NOT_INITIALIZED);
    RV(C_MessageEncryptInit(s, &cbc, aes), CKR_MECHANISM_INVALID);
}

/* --- slot events --- */

static void each_slot_event_is_reported_once(void **state)
{
    CK_SLOT_ID slot = 0;

    (void)state;

    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, NULL, NULL), CKR_ARGUMENTS_BAD);
    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, &slot), CKR_ARGUMENTS_BAD);
    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL), CKR_NO_EVENT);
    fake.n_tokens = 2;
    OK(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL));
    assert_int_equal(slot, FAKE_SLOT + 10);
    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL), CKR_NO_EVENT);
    fake.n_tokens = 0;
    OK(C_WaitForSlotEvent(0, &slot, NULL)); /* an event is already pending */
    OK(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL));
    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL), CKR_NO_EVENT);
    fake.n_tokens = 1;
    fake.is_down = true;
    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL), CKR_FUNCTION_FAILED);
    fake.is_down = false;
    OK(C_Finalize(NULL)); /* discards pending events */
    OK(C_Initialize(NULL));
    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL), CKR_NO_EVENT);
}

struct waiter {
    pthread_t thread;
    CK_SLOT_ID slot;
    CK_RV rv;
};

static void *wait_for_event(void *arg)
{
    struct waiter *waiter = arg;

    waiter->rv = C_WaitForSlotEvent(0, &waiter->slot, NULL);
    return NULL;
}

static void a_blocking_wait_returns_on_a_slot_event_or_finalize(void **state)
{
    struct waiter waiter = {.rv = 4711};
    CK_SLOT_ID slot;
    unsigned calls;

    (void)state;

    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL), CKR_NO_EVENT);
    calls = fake.n_calls;
    assert_int_equal(pthread_create(&waiter.thread, NULL, wait_for_event, &waiter), 0);

    while (fake.n_calls == calls) /* until its first poll */
        usleep(1000);
    fake.n_tokens = 2;
    assert_int_equal(pthread_join(waiter.thread, NULL), 0);
    RV(waiter.rv, CKR_OK);
    assert_int_equal(waiter.slot, FAKE_SLOT + 10);

    int64_t start_ms = km_now_ms();
    calls = fake.n_calls;
    assert_int_equal(pthread_create(&waiter.thread, NULL, wait_for_event, &waiter), 0);

    while (fake.n_calls == calls)
        usleep(1000);
    usleep(100000);
    calls = fake.n_calls - calls;
    assert_in_range(calls, 1, 3 + (km_now_ms() - start_ms) / 1000); /* not a busy loop */
    OK(C_Finalize(NULL));
    assert_int_equal(pthread_join(waiter.thread, NULL), 0);
    RV(waiter.rv, CKR_CRYPTOKI_NOT_INITIALIZED);
    OK(C_Initialize(NULL));
}

/* --- mechanisms --- */

static void offer(CK_MECHANISM_TYPE type, CK_FLAGS flags, CK_ULONG min, CK_ULONG max)
{
    Kmw__MechanismInfo *info = &fake.offers[fake.n_offers++];

    kmw__mechanism_info__init(info);
    info->type = type;
    info->flags = flags;
    info->min = min;
    info->max = max;
}

static void listed_mechanisms_are_supported_by_module_and_server(void **state)
{
    CK_MECHANISM_TYPE types[300];
    CK_MECHANISM_INFO info;
    CK_MECHANISM_INFO all;
    CK_MECHANISM gcm = {CKM_AES_GCM, NULL, 0};
    CK_ULONG n = 0;
    CK_ULONG n_all;
    CK_ULONG n_others = 0;

    (void)state;

    /* If the server reports no mechanisms, the module lists all that it supports. */
    OK(C_GetMechanismList(FAKE_SLOT, NULL, &n_all));
    OK(C_GetMechanismInfo(FAKE_SLOT, CKM_AES_GCM, &all));
    OK(C_MessageEncryptInit(s, &gcm, aes));
    OK(C_MessageEncryptInit(s, NULL, 0));

    offer(CKM_AES_CBC, CKF_ENCRYPT | CKF_DECRYPT | CKF_WRAP, 24, 64);
    offer(CKM_AES_GCM, CKF_DECRYPT, 16, 32);
    offer(CKM_ECDSA_SHA256, CKF_SIGN | CKF_VERIFY, 600, 700); /* no key size in common */
    offer(CKM_VENDOR_DEFINED | 5, CKF_SIGN, 1, 2);
    RV(C_WaitForSlotEvent(CKF_DONT_BLOCK, types, NULL), CKR_NO_EVENT); /* fetches the list */
    OK(C_GetMechanismList(FAKE_SLOT, NULL, &n));
    assert_true(n < n_all);
    n--;
    RV(C_GetMechanismList(FAKE_SLOT, types, &n), CKR_BUFFER_TOO_SMALL);
    OK(C_GetMechanismList(FAKE_SLOT, types, &n));

    for (CK_ULONG i = 0; i < n; i++) {
        OK(C_GetMechanismInfo(FAKE_SLOT, types[i], &info));
        n_others += !(info.flags & CKF_DIGEST);
    }

    assert_int_equal(n_others, 2);
    OK(C_GetMechanismInfo(FAKE_SLOT, CKM_AES_CBC, &info));
    assert_int_equal(info.ulMinKeySize, 24);
    assert_int_equal(info.ulMaxKeySize, 32);
    assert_int_equal(info.flags & (CKF_ENCRYPT | CKF_DECRYPT | CKF_SIGN),
                     CKF_ENCRYPT | CKF_DECRYPT);
    OK(C_GetMechanismInfo(FAKE_SLOT, CKM_AES_GCM, &info));
    assert_int_equal(info.flags,
                     all.flags & ~(CKF_ENCRYPT | CKF_MESSAGE_ENCRYPT | CKF_WRAP | CKF_UNWRAP));
    RV(C_GetMechanismInfo(FAKE_SLOT, CKM_ECDSA_SHA256, &info), CKR_MECHANISM_INVALID);
    RV(C_MessageEncryptInit(s, &gcm, aes), CKR_MECHANISM_INVALID);
    RV(C_SignInit(s, &ecdsa, private), CKR_MECHANISM_INVALID);
    OK(C_VerifyInit(s, &ecdsa, public)); /* computed locally */
    OK(C_EncryptInit(s, &cbc, aes));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(three_interfaces_are_complete, setup, teardown),
        cmocka_unit_test_setup_teardown(unsupported_functions_return_the_standard_errors, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(login_user_requires_an_empty_user_name, setup, teardown),
        cmocka_unit_test_setup_teardown(operations_are_canceled, setup, teardown),
        cmocka_unit_test_setup_teardown(a_saved_digest_resumes_in_another_session, setup, teardown),
        cmocka_unit_test_setup_teardown(a_damaged_state_is_refused, setup, teardown),
        cmocka_unit_test_setup_teardown(some_states_cannot_be_saved, setup, teardown),
        cmocka_unit_test_setup_teardown(a_sensitive_key_is_not_digested, setup, teardown),
        cmocka_unit_test_setup_teardown(one_pass_encrypts_and_digests, setup, teardown),
        cmocka_unit_test_setup_teardown(one_pass_signs_and_verifies, setup, teardown),
        cmocka_unit_test_setup_teardown(verify_signature_takes_the_signature_at_init, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(many_messages_are_signed_under_one_key, setup, teardown),
        cmocka_unit_test_setup_teardown(listed_mechanisms_are_supported_by_module_and_server, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(each_slot_event_is_reported_once, setup, teardown),
        cmocka_unit_test_setup_teardown(a_blocking_wait_returns_on_a_slot_event_or_finalize, setup,
                                        teardown),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
