/* SPDX-License-Identifier: Apache-2.0
 *
 * Initializes an HSM's library, finds its token, logs in and pools sessions. Also classifies the
 * library's errors, and searches for objects. The slot is found by the token's label or serial
 * number, because slot numbers change when an HSM reconnects. Any thread.
 */
#include "server/backend/pkcs11/token/library.h"

#include "common/pkcs11/error_rv.h"
#include "common/util/array.h"
#include "common/util/sanitize.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "server/backend/hsm_record.h"
#include "server/backend/pkcs11/token/refusal.h"
#include "server/backend/pkcs11/token/repeat.h"
#include "common/seal/secret_source.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define BY_SERIAL "serial:"
#define SLOTS_MAX 256
#define FIND_ATTEMPTS 3
#define READ_ATTEMPTS 10
#define FIND_STEP 256

static const struct timespec retry_pause = {.tv_nsec = 20 * 1000000L};

static const struct {
    CK_RV rv;
    enum km_fault fault;
} faults[] = {
#define KM_FAULT(rv, fault) {rv, KM_FAULT_##fault},
#include "server/backend/pkcs11/token/fault.def"
#undef KM_FAULT
};

enum km_fault km_fault_of(CK_RV rv)
{
    for (size_t i = 0; i < KM_COUNT(faults); i++)
        if (faults[i].rv == rv)
            return faults[i].fault;
    return rv >= CKR_VENDOR_DEFINED ? KM_FAULT_AMBIGUOUS : KM_FAULT_INPUT;
}

bool km_fault_may_be_refusal(CK_RV rv)
{
    enum km_fault fault = km_fault_of(rv);

    return fault == KM_FAULT_INPUT || (fault == KM_FAULT_AMBIGUOUS && rv != CKR_DEVICE_ERROR) ||
           fault == KM_FAULT_UNSUPPORTED || fault == KM_FAULT_DENIED ||
           rv == CKR_KEY_FUNCTION_NOT_PERMITTED;
}

/* --- opening --- */

/* PKCS#11 pads text fields with blanks. */
static bool is_text(const CK_UTF8CHAR *padded, size_t size, const char *text)
{
    size_t len = strlen(text);

    if (len > size || memcmp(padded, text, len) != 0)
        return false;

    while (len < size && (padded[len] == ' ' || padded[len] == '\0'))
        len++;
    return len == size;
}

static bool is_wanted(const CK_TOKEN_INFO *info, const char *token)
{
    if (strncmp(token, BY_SERIAL, strlen(BY_SERIAL)) == 0)
        return is_text(info->serialNumber, sizeof(info->serialNumber), token + strlen(BY_SERIAL));
    return is_text(info->label, sizeof(info->label), token);
}

static void append_label(struct km_error *list, CK_TOKEN_INFO info)
{
    size_t len = strnlen((const char *)info.label, sizeof(info.label));

    while (len > 0 && info.label[len - 1] == ' ')
        len--;
    km_sanitize_bytes(info.label, len);
    if (len > 0)
        km_error_set(list, "%s \"%.*s\"", list->cause, (int)len, info.label);
}

static enum km_err find_slot(struct km_library *library, struct km_error *error)
{
    CK_SLOT_ID slots[SLOTS_MAX];
    CK_ULONG n = SLOTS_MAX;
    CK_RV rv = library->f->C_GetSlotList(CK_TRUE, slots, &n);
    struct km_error labels = {0};
    int n_found = 0;

    if (rv != CKR_OK)
        return km_fail(error, KM_ERR_IO, "cannot list the HSM's tokens: %s", KM_RV_NAME(rv));

    for (CK_ULONG i = 0; i < n; i++) {
        CK_TOKEN_INFO info;
        if (library->f->C_GetTokenInfo(slots[i], &info) != CKR_OK)
            continue;

        append_label(&labels, info);
        if (!is_wanted(&info, library->conf->token))
            continue;

        library->slot = slots[i];
        library->token = info;
        n_found++;
    }

    if (n_found == 1)
        return KM_OK;
    if (n_found > 1)
        return km_fail(error, KM_ERR_NOT_FOUND,
                       "the HSM has more than one token \"%s\"" KM_REMEDY
                       "set token = serial:NUMBER in [hsm]",
                       library->conf->token);

    return km_fail(error, KM_ERR_NOT_FOUND, "the HSM has no token \"%s\"" KM_REMEDY "%s%s",
                   library->conf->token,
                   labels.cause[0] ? "set token in [hsm] to one of"
                                   : "create it, or check the library's configuration",
                   labels.cause);
}

/* Yubico's C_Finalize leaves the session open in the device, which has only 16. */
static void finalize(struct km_library *library)
{
    if (library->has_sessions)
        library->f->C_CloseAllSessions(library->slot);

    library->f->C_Finalize(NULL);
    library->is_initialized = false;
    library->has_sessions = false;
    library->sessions.n_idle = 0;
}

static void finalize_and_pause(struct km_library *library)
{
    finalize(library);
    nanosleep(&retry_pause, NULL);
}

/* Another process that logs in to SoftHSMv2 rewrites the token's file, and a library that is
 * initialized at that moment lacks the token until it is initialized again. */
static enum km_err initialize(struct km_library *library, struct km_error *error)
{
    CK_C_INITIALIZE_ARGS args = {.flags = CKF_OS_LOCKING_OK};

    for (int attempt = 1;; attempt++) {
        CK_RV rv = library->f->C_Initialize(&args);
        if (rv != CKR_OK && rv != CKR_CRYPTOKI_ALREADY_INITIALIZED)
            return km_fail(error, KM_ERR_IO, "cannot initialize the HSM's library: %s",
                           KM_RV_NAME(rv));
        library->is_initialized = true;

        enum km_err err = find_slot(library, error);
        if (err != KM_ERR_NOT_FOUND || rv != CKR_OK || attempt == FIND_ATTEMPTS)
            return err;

        finalize_and_pause(library);
    }
}

enum km_err km_library_open(const struct km_hsm_conf *conf, CK_FUNCTION_LIST *functions,
                            struct km_library *ret, struct km_error *error)
{
    memset(ret, 0, sizeof(*ret));
    ret->conf = conf;
    ret->f = km_refusal_record_calls(km_repeat_calls(functions, &conf->quirks));
    pthread_mutex_init(&ret->lock, NULL);
    pthread_rwlock_init(&ret->search_lock, NULL);

    KM_TRY(initialize(ret, error));
    return km_library_check_token(&ret->token, error);
}

void km_library_close(struct km_library *library)
{
    if (!library->f)
        return;

    if (library->is_initialized)
        finalize(library);

    pthread_mutex_destroy(&library->lock);
    pthread_rwlock_destroy(&library->search_lock);
    memset(library, 0, sizeof(*library));
}

bool km_library_is_softhsm(const struct km_library *library)
{
    return is_text(library->token.model, sizeof(library->token.model), "SoftHSM v2");
}

bool km_library_is_nss(const struct km_library *library)
{
    return is_text(library->token.model, sizeof(library->token.model), "NSS 3");
}

/* SoftHSMv2 reads the token's file once for each field, but reports only a failure of the first
 * read. The serial number comes last, so a blank one counts as a failure too. */
static CK_RV read_softhsm_token(struct km_library *library, CK_TOKEN_INFO *ret)
{
    CK_RV rv = library->f->C_GetTokenInfo(library->slot, ret);

    return rv == CKR_OK && ret->serialNumber[0] == ' ' ? CKR_GENERAL_ERROR : rv;
}

CK_RV km_library_read_token(struct km_library *library, CK_TOKEN_INFO *ret)
{
    if (!km_library_is_softhsm(library))
        return library->f->C_GetTokenInfo(library->slot, ret);

    /* A health check must not wait for a long search. */
    if (pthread_rwlock_tryrdlock(&library->search_lock) != 0) {
        *ret = library->token;
        return CKR_OK;
    }

    CK_RV rv = read_softhsm_token(library, ret);
    for (int attempt = 1; rv != CKR_OK && attempt < READ_ATTEMPTS; attempt++) {
        nanosleep(&retry_pause, NULL);
        rv = read_softhsm_token(library, ret);
    }

    atomic_store(&library->is_unreadable, rv != CKR_OK);
    pthread_rwlock_unlock(&library->search_lock);
    return rv;
}

enum km_err km_library_check_token(const CK_TOKEN_INFO *info, struct km_error *error)
{
    if ((info->flags & CKF_ERROR_STATE) != 0)
        return km_fail(error, KM_ERR_IO, "the HSM failed its self-test");
    if ((info->flags & CKF_USER_PIN_LOCKED) != 0)
        return km_fail(error, KM_ERR_IO, "the HSM's PIN is locked");
    if ((info->flags & CKF_WRITE_PROTECTED) != 0)
        return km_fail(error, KM_ERR_IO, "the HSM is read-only");

    return KM_OK;
}

static CK_RV send_pin(struct km_library *library, CK_USER_TYPE user, ProtobufCBinaryData pin)
{
    CK_SESSION_HANDLE session;
    CK_RV rv = km_library_session_take(library, &session);

    if (rv != CKR_OK)
        return rv;
    rv = library->f->C_Login(session, user, pin.data, pin.len);

    /* SoftHSMv2 fails before it checks the PIN while another process logs in, so try again. */
    for (int attempt = 1;
         rv == CKR_GENERAL_ERROR && km_library_is_softhsm(library) && attempt < READ_ATTEMPTS;
         attempt++) {
        nanosleep(&retry_pause, NULL);
        rv = library->f->C_Login(session, user, pin.data, pin.len);
    }

    km_library_session_release(library, session, CKR_OK);
    return rv;
}

/* The HSM counts failures, so the file's text goes first as the likelier form. No other follows if
 * the token then has one of the flags `near_lock`. */
static CK_RV send_pin_file(struct km_library *library, CK_USER_TYPE user,
                           const struct km_secret *pin, CK_FLAGS near_lock)
{
    struct km_text_forms forms = km_text_forms_of((ProtobufCBinaryData){pin->len, pin->data});
    CK_TOKEN_INFO info;
    CK_RV rv;

    do {
        rv = send_pin(library, user, forms.items[--forms.n]);
    } while (rv == CKR_PIN_INCORRECT && forms.n > 0 &&
             km_library_read_token(library, &info) == CKR_OK && (info.flags & near_lock) == 0);

    return rv;
}

/* SoftHSMv2 reads the PINs only in C_Initialize, and finds none while another process logs in. It
 * reports a missing SO PIN as a wrong one, and never locks a PIN, so another attempt is safe. */
static bool may_have_missed_pin(const struct km_library *library, CK_USER_TYPE user, CK_RV rv)
{
    return km_library_is_softhsm(library) &&
           rv == (user == CKU_SO ? CKR_PIN_INCORRECT : CKR_USER_PIN_NOT_INITIALIZED);
}

enum km_err km_library_login(struct km_library *library, CK_USER_TYPE user, const char *source,
                             struct km_error *error)
{
    static const struct {
        CK_FLAGS locked;
        CK_FLAGS last;
    } flags[] = {[CKU_SO] = {CKF_SO_PIN_LOCKED, CKF_SO_PIN_FINAL_TRY},
                 [CKU_USER] = {CKF_USER_PIN_LOCKED, CKF_USER_PIN_FINAL_TRY}};

    const char *pin_name = user == CKU_SO ? "SO PIN" : "PIN";
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;

    if ((library->token.flags & flags[user].locked) != 0)
        return km_fail(error, KM_ERR_DENIED, "the HSM's %s is locked", pin_name);
    if ((library->token.flags & flags[user].last) != 0)
        return km_fail(error, KM_ERR_DENIED,
                       "one more wrong attempt would lock the HSM's %s" KM_REMEDY
                       "log in with another tool first to reset the counter",
                       pin_name);

    if (km_pin_read(source, &pin, error) != KM_OK)
        return KM_ERR_CONF;

    CK_RV rv = send_pin_file(library, user, &pin, flags[user].last | flags[user].locked);

    /* Initialize the library again, unless the caller may hold handles from an earlier login. */
    for (int attempt = 1; may_have_missed_pin(library, user, rv) && !library->has_logged_in &&
                          attempt < READ_ATTEMPTS;
         attempt++) {
        finalize_and_pause(library);
        KM_TRY(initialize(library, error));
        rv = send_pin_file(library, user, &pin, flags[user].last | flags[user].locked);
    }

    if (rv == CKR_OK || rv == CKR_USER_ALREADY_LOGGED_IN) {
        library->has_logged_in = true;
        return KM_OK;
    }
    if (rv == CKR_USER_PIN_NOT_INITIALIZED)
        return km_fail(error, KM_ERR_DENIED,
                       "the HSM's token has no user PIN" KM_REMEDY "set it to the PIN from %s",
                       source);
    if (km_fault_of(rv) == KM_FAULT_PIN)
        return km_fail(error, KM_ERR_DENIED, "the HSM rejected the %s from %s: %s", pin_name,
                       source, KM_RV_NAME(rv));

    return km_fail(error, KM_ERR_IO, "cannot log in to the HSM: %s",
                   rv == KM_CKR_BUSY ? "it is throttling calls" : KM_RV_NAME(rv));
}

/* --- sessions --- */

static CK_RV pool_take(struct km_library *library, struct km_session_pool *pool,
                       CK_SESSION_HANDLE *ret)
{
    pthread_mutex_lock(&library->lock);
    library->has_sessions = true;
    bool has_idle = pool->n_idle > 0;
    if (has_idle)
        *ret = pool->idle[--pool->n_idle];
    pthread_mutex_unlock(&library->lock);

    if (has_idle)
        return CKR_OK;

    return library->f->C_OpenSession(library->slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL,
                                     ret);
}

static void pool_give(struct km_library *library, struct km_session_pool *pool,
                      CK_SESSION_HANDLE session)
{
    pthread_mutex_lock(&library->lock);
    if (pool->n_idle < KM_SESSIONS_MAX)
        pool->idle[pool->n_idle++] = session;
    pthread_mutex_unlock(&library->lock);
}

CK_RV km_library_session_take(struct km_library *library, CK_SESSION_HANDLE *ret)
{
    return pool_take(library, &library->sessions, ret);
}

void km_library_session_release(struct km_library *library, CK_SESSION_HANDLE session, CK_RV last)
{
    if (km_fault_of(last) != KM_FAULT_STALE_SESSION)
        pool_give(library, &library->sessions, session);
}

CK_RV km_operation_session_take(struct km_library *library, CK_SESSION_HANDLE *ret)
{
    return pool_take(library, &library->operation_sessions, ret);
}

/* PKCS#11 specifies that a failure ends the operation, but libraries return early on bad
 * arguments. An invalid session is not closed, because its handle may have been reused. */
void km_operation_session_release(struct km_library *library, CK_SESSION_HANDLE session, CK_RV last)
{
    if (last == CKR_OK || last == CKR_SIGNATURE_INVALID)
        pool_give(library, &library->operation_sessions, session);
    else if (last != CKR_SESSION_HANDLE_INVALID && last != CKR_SESSION_CLOSED)
        library->f->C_CloseSession(session);
}

/* --- objects --- */

/* Yubico's library keeps long ids and labels in data objects, which it reads only at the login or
 * when a search passes over them. Until then, a key that was copied to the device has no name. */
static CK_RV read_yubihsm_names(struct km_library *library, CK_SESSION_HANDLE session)
{
    CK_OBJECT_CLASS class = CKO_DATA;
    CK_ATTRIBUTE attr = {CKA_CLASS, &class, sizeof(class)};

    KM_TRY(library->f->C_FindObjectsInit(session, &attr, 1));
    return library->f->C_FindObjectsFinal(session);
}

/* If SoftHSMv2 searches or uses a token object between a failed C_GetTokenInfo and the next
 * successful one, C_GetTokenInfo keeps failing, and searches silently omit new objects. Searches
 * therefore wait for km_library_read_token, and fail if it has failed. */
static CK_RV begin_search(struct km_library *library, CK_SESSION_HANDLE session,
                          CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    if (is_text(library->token.model, sizeof(library->token.model), "YubiHSM"))
        KM_TRY(read_yubihsm_names(library, session));
    if (!km_library_is_softhsm(library))
        return library->f->C_FindObjectsInit(session, attrs, n);

    pthread_rwlock_wrlock(&library->search_lock);
    CK_RV rv = atomic_load(&library->is_unreadable)
                   ? CKR_DEVICE_ERROR
                   : library->f->C_FindObjectsInit(session, attrs, n);
    pthread_rwlock_unlock(&library->search_lock);
    return rv;
}

CK_RV km_object_find(struct km_library *library, CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs,
                     CK_ULONG n, CK_OBJECT_HANDLE *ret, CK_ULONG max, CK_ULONG *ret_n)
{
    *ret_n = 0;
    KM_TRY(begin_search(library, session, attrs, n));

    CK_RV rv = library->f->C_FindObjects(session, ret, max, ret_n);
    CK_RV last = library->f->C_FindObjectsFinal(session);
    return rv != CKR_OK ? rv : last;
}

static int compare_handles(const void *a, const void *b)
{
    CK_OBJECT_HANDLE left = *(const CK_OBJECT_HANDLE *)a;
    CK_OBJECT_HANDLE right = *(const CK_OBJECT_HANDLE *)b;

    return (left > right) - (left < right);
}

CK_RV km_object_find_all(struct km_library *library, CK_SESSION_HANDLE session,
                         struct km_attrs attrs, struct km_handles *ret)
{
    CK_ULONG n_found = 0;
    size_t n = 0;
    CK_RV rv;

    *ret = (struct km_handles){NULL, 0};
    km_attrs_bool(&attrs, CKA_TOKEN, true);
    KM_TRY(begin_search(library, session, attrs.list, attrs.n));

    /* A library may return fewer handles than requested before it has reached the end. */
    do {
        CK_OBJECT_HANDLE *grown = realloc(ret->list, (n + FIND_STEP) * sizeof(*grown));
        if (!grown) {
            rv = CKR_HOST_MEMORY;
            break;
        }

        ret->list = grown;
        rv = library->f->C_FindObjects(session, grown + n, FIND_STEP, &n_found);
        n += n_found;
    } while (rv == CKR_OK && n_found > 0);

    CK_RV last = library->f->C_FindObjectsFinal(session);
    if (rv != CKR_OK)
        return rv;

    qsort(ret->list, n, sizeof(*ret->list), compare_handles);
    ret->n = n;
    return last;
}

CK_RV km_object_destroy(struct km_library *library, CK_OBJECT_HANDLE object)
{
    CK_SESSION_HANDLE session;

    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = library->f->C_DestroyObject(session, object);
    km_library_session_release(library, session, rv);
    return rv == CKR_OBJECT_HANDLE_INVALID ? CKR_OK : rv;
}

void km_attrs_bytes(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type, const void *value, size_t len)
{
    assert(attrs->n < KM_TEMPLATE_MAX);
    attrs->list[attrs->n++] = (CK_ATTRIBUTE){type, (void *)value, len};
}

void km_attrs_bool(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type, bool value)
{
    static const CK_BBOOL values[] = {CK_FALSE, CK_TRUE};

    km_attrs_bytes(attrs, type, &values[value], sizeof(CK_BBOOL));
}

/* Returns a copy of `value` that lives as long as `attrs`. */
static void *store(struct km_attrs *attrs, const void *value, size_t len)
{
    CK_ULONG *copy = attrs->storage + attrs->n_stored;

    attrs->n_stored += (len + sizeof(*copy) - 1) / sizeof(*copy);
    assert(attrs->n_stored <= KM_COUNT(attrs->storage));
    return memcpy(copy, value, len);
}

void km_attrs_ulong(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type, CK_ULONG value)
{
    km_attrs_bytes(attrs, type, store(attrs, &value, sizeof(value)), sizeof(value));
}

void km_attrs_text(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type, const char *format, ...)
{
    char text[KM_NATIVE_LABEL_SIZE];
    va_list args;

    va_start(args, format);
    vsnprintf(text, sizeof(text), format, args);
    va_end(args);
    km_attrs_bytes(attrs, type, store(attrs, text, strlen(text)), strlen(text));
}

void km_attrs_nest(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type, const struct km_attrs *nested)
{
    CK_ATTRIBUTE *list = store(attrs, nested->list, nested->n * sizeof(*list));

    for (CK_ULONG i = 0; i < nested->n; i++)
        list[i].pValue = store(attrs, list[i].pValue, list[i].ulValueLen);
    km_attrs_bytes(attrs, type, list, nested->n * sizeof(*list));
}
