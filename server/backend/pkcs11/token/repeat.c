/* SPDX-License-Identifier: Apache-2.0
 *
 * Repeats failed calls. This sits between keymoot and the library, so it covers every call of the
 * servers and the commands. A throttled call was not executed, and is repeated after a growing
 * pause. A call with an ambiguous error (fault.def) may have been executed, so it is repeated only
 * if it neither changes the token nor tries a PIN. Any thread.
 */
#include "server/backend/pkcs11/token/repeat.h"

#include "common/util/clock.h"
#include "server/backend/pkcs11/token/library.h"

#include <assert.h>
#include <sys/socket.h>
#include <unistd.h>

#define AMBIGUOUS_ATTEMPTS 3
#define BUSY_MS 200
#define FIRST_PAUSE_US 5000
#define SLOW_CALL_MS 250

typedef CK_RV init_fn(CK_SESSION_HANDLE, CK_MECHANISM *, CK_OBJECT_HANDLE);

/* Global, because PKCS#11 functions have no context argument. */
static CK_FUNCTION_LIST *real;
static struct km_hsm_quirks hsm;
static _Thread_local bool was_busy;
static _Thread_local int progress_fd = -1;

/* The arguments of this thread's last C_SignInit or similar call. keymoot uses only single-part
 * operations, whose second call follows at once. */
static _Thread_local struct {
    init_fn *init;
    CK_MECHANISM mechanism;
    CK_OBJECT_HANDLE key;
} operation;

struct attempts {
    int64_t start_ms;
    unsigned n;
    bool is_harmless; /* if the call is executed twice */
};

/* After a TPM had no room for a key, its library pretends at the second attempt that it had. */
static struct attempts begin(bool is_harmless)
{
    return (struct attempts){.start_ms = km_now_ms(), .is_harmless = is_harmless && !hsm.is_tpm};
}

static bool is_busy(CK_RV rv)
{
    return hsm.throttles && rv == CKR_FUNCTION_FAILED;
}

/* Some HSMs reject invalid input with an ambiguous error, so that too shows a working HSM. */
static void report_slow_call(CK_RV rv)
{
    enum km_fault fault = km_fault_of(rv);
    bool has_worked =
        fault == KM_FAULT_NONE || fault == KM_FAULT_INPUT || fault == KM_FAULT_AMBIGUOUS;

    if (has_worked && !is_busy(rv) && progress_fd >= 0)
        (void)send(progress_fd, "", 1, MSG_DONTWAIT | MSG_NOSIGNAL);
}

/* Counts an attempt, and pauses if the HSM is busy. */
static bool should_repeat(struct attempts *attempts, CK_RV rv)
{
    int64_t elapsed_ms = km_now_ms() - attempts->start_ms;

    if (elapsed_ms > SLOW_CALL_MS)
        report_slow_call(rv);
    if (rv == CKR_OK)
        return false;

    attempts->n++;
    if (!is_busy(rv))
        return km_fault_of(rv) == KM_FAULT_AMBIGUOUS && attempts->is_harmless &&
               attempts->n < AMBIGUOUS_ATTEMPTS && elapsed_ms < KM_REPEAT_AMBIGUOUS_MS;
    if (attempts->n > 1 && elapsed_ms >= BUSY_MS)
        return false;

    usleep(FIRST_PAUSE_US << (attempts->n - 1));
    return true;
}

static CK_RV finish(CK_RV rv)
{
    was_busy |= is_busy(rv);
    return is_busy(rv) ? KM_CKR_BUSY : rv;
}

/* --- calls that stand alone --- */

static bool makes_session_object(const CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    for (CK_ULONG i = 0; i < n; i++)
        if (attrs[i].type == CKA_TOKEN)
            return !*(const CK_BBOOL *)attrs[i].pValue;
    return true;
}

/* X(function, parameters, arguments, is_harmless, a capacity that the call overwrites) */
/* clang-format off */
#define NONE &(CK_ULONG){0}
#define SINGLE_CALLS(X) \
    X(C_GetTokenInfo, (CK_SLOT_ID slot, CK_TOKEN_INFO *ret), (slot, ret), true, NONE) \
    X(C_GetMechanismList, (CK_SLOT_ID slot, CK_ULONG *ret, CK_ULONG *n), (slot, ret, n), true, n) \
    X(C_GetMechanismInfo, (CK_SLOT_ID slot, CK_ULONG type, CK_MECHANISM_INFO *ret), \
      (slot, type, ret), true, NONE) \
    X(C_OpenSession, (CK_SLOT_ID slot, CK_FLAGS flags, void *arg, CK_NOTIFY notify, \
                      CK_ULONG *ret), \
      (slot, flags, arg, notify, ret), true, NONE) \
    X(C_Login, (CK_ULONG s, CK_USER_TYPE user, CK_BYTE *pin, CK_ULONG len), \
      (s, user, pin, len), false, NONE) \
    X(C_FindObjectsInit, (CK_ULONG s, CK_ATTRIBUTE *t, CK_ULONG n), (s, t, n), true, NONE) \
    X(C_FindObjects, (CK_ULONG s, CK_ULONG *ret, CK_ULONG max, CK_ULONG *n), \
      (s, ret, max, n), false, NONE) \
    X(C_DestroyObject, (CK_ULONG s, CK_ULONG object), (s, object), false, NONE) \
    X(C_CreateObject, (CK_ULONG s, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      (s, t, n, ret), makes_session_object(t, n), NONE) \
    X(C_GenerateKey, (CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      (s, m, t, n, ret), makes_session_object(t, n), NONE) \
    X(C_GenerateKeyPair, (CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *public, CK_ULONG n_public, \
                          CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret_public, CK_ULONG *ret), \
      (s, m, public, n_public, t, n, ret_public, ret), makes_session_object(t, n), NONE) \
    X(C_WrapKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_ULONG key, CK_BYTE *out, \
                  CK_ULONG *out_len), \
      (s, m, kek, key, out, out_len), true, out_len) \
    X(C_UnwrapKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_BYTE *in, CK_ULONG len, \
                    CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      (s, m, kek, in, len, t, n, ret), makes_session_object(t, n), NONE) \
    X(C_DeriveKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG base, CK_ATTRIBUTE *t, CK_ULONG n, \
                    CK_ULONG *ret), \
      (s, m, base, t, n, ret), makes_session_object(t, n), NONE)
/* clang-format on */

#define DEFINE_SINGLE(function, parameters, arguments, is_harmless, capacity) \
    static CK_RV repeating_##function parameters                              \
    {                                                                         \
        struct attempts attempts = begin(is_harmless);                        \
        CK_ULONG *in_out = capacity;                                          \
        const CK_ULONG original = *in_out;                                    \
        CK_RV rv;                                                             \
                                                                              \
        while (should_repeat(&attempts, rv = real->function arguments))       \
            *in_out = original;                                               \
        return finish(rv);                                                    \
    }
SINGLE_CALLS(DEFINE_SINGLE)

static CK_RV repeating_C_GetAttributeValue(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                                           CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    struct attempts attempts = begin(true /* is_harmless */);
    CK_ULONG capacities[KM_TEMPLATE_MAX];
    CK_RV rv;

    assert(n <= KM_TEMPLATE_MAX);
    for (CK_ULONG i = 0; i < n; i++)
        capacities[i] = attrs[i].ulValueLen;

    while (should_repeat(&attempts, rv = real->C_GetAttributeValue(session, object, attrs, n)))
        for (CK_ULONG i = 0; i < n; i++)
            attrs[i].ulValueLen = capacities[i];
    return finish(rv);
}

/* --- operations of two calls --- */

static CK_RV init_operation(CK_SESSION_HANDLE session)
{
    struct attempts attempts = begin(true /* is_harmless */);
    CK_RV rv;

    do {
        rv = operation.init(session, &operation.mechanism, operation.key);
    } while (should_repeat(&attempts, rv));
    return rv;
}

/* A failure has ended the operation, or should have. An HSM that chooses the IV of an encryption
 * has overwritten the mechanism's parameter, so that operation cannot begin again. */
static bool begin_again(CK_SESSION_HANDLE session)
{
    if (operation.init == real->C_EncryptInit && operation.mechanism.mechanism == CKM_AES_GCM)
        return false;

    CK_RV rv = init_operation(session);
    return rv == CKR_OK || rv == CKR_OPERATION_ACTIVE;
}

/* X(function, parameters, arguments, a capacity that the call overwrites) */
/* clang-format off */
#define WITH_OUTPUT(X, function) \
    X(function, (CK_ULONG s, CK_BYTE *in, CK_ULONG len, CK_BYTE *out, CK_ULONG *out_len), \
      (s, in, len, out, out_len), out_len)
#define OPERATIONS(X) \
    WITH_OUTPUT(X, C_Sign) WITH_OUTPUT(X, C_Encrypt) WITH_OUTPUT(X, C_Decrypt) \
    X(C_Verify, (CK_ULONG s, CK_BYTE *in, CK_ULONG len, CK_BYTE *mac, CK_ULONG mac_len), \
      (s, in, len, mac, mac_len), NONE)
/* clang-format on */

#define DEFINE_OPERATION(function, parameters, arguments, capacity)                       \
    static CK_RV repeating_##function##Init(CK_ULONG s, CK_MECHANISM *m, CK_ULONG key)    \
    {                                                                                     \
        operation.init = real->function##Init;                                            \
        operation.mechanism = *m;                                                         \
        operation.key = key;                                                              \
        return finish(init_operation(s));                                                 \
    }                                                                                     \
                                                                                          \
    static CK_RV repeating_##function parameters                                          \
    {                                                                                     \
        struct attempts attempts = begin(true /* is_harmless */);                         \
        CK_ULONG *in_out = capacity;                                                      \
        const CK_ULONG original = *in_out;                                                \
        CK_RV rv;                                                                         \
                                                                                          \
        while (should_repeat(&attempts, rv = real->function arguments) && begin_again(s)) \
            *in_out = original;                                                           \
        return finish(rv);                                                                \
    }
OPERATIONS(DEFINE_OPERATION)

CK_FUNCTION_LIST *km_repeat_calls(CK_FUNCTION_LIST *functions, const struct km_hsm_quirks *quirks)
{
    static CK_FUNCTION_LIST repeating;

    real = functions;
    hsm = *quirks;
    repeating = *functions;

#define INSTALL(function, ...) repeating.function = repeating_##function;
#define INSTALL_BOTH(function, ...) INSTALL(function, ) INSTALL(function##Init, )
    SINGLE_CALLS(INSTALL)
    OPERATIONS(INSTALL_BOTH)
    repeating.C_GetAttributeValue = repeating_C_GetAttributeValue;
    return &repeating;
}

void km_repeat_report_slow_calls(int fd)
{
    progress_fd = fd;
}

bool km_repeat_take_busy(void)
{
    bool result = was_busy;

    was_busy = false;
    return result;
}
