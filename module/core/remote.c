/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends the module's requests: attaches the login ticket, numbers changes, and caches the
 * objects in the replies.
 *
 * Each change gets a number that is used only once, so that a server can recognize a retry (Raft
 * dissertation 6.3). `acked` passes a number when its caller has a reply or has given up; the
 * servers therefore keep at most one window of results for this process. Any thread; the module
 * lock is not held while waiting.
 */
#include "module/core/remote.h"

#include "common/pkcs11/error_rv.h"
#include "common/pkcs11/waiver.h"
#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "module/core/bulk.h"
#include "module/core/check.h"
#include "module/core/listing.h"
#include "module/core/token_list.h"

#include <assert.h>
#include <inttypes.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/param.h>

#define WINDOW_MAX 256

static _Atomic(struct km_client *) client;
static atomic_uint n_calls; /* in progress on `client` or an earlier one */

static struct {
    pthread_mutex_t lock;
    pthread_cond_t changed;
    uint64_t session; /* from ClientRegister; 0 if this process is not registered */
    uint64_t history; /* the history in which `session` was registered */
    uint32_t window;
    int64_t ttl_ms;
    int64_t used_ms;
    uint64_t next;
    uint64_t acked;
    bool is_registering;
    bool is_done[WINDOW_MAX]; /* for the numbers above `acked`, indexed by number % WINDOW_MAX */
} changes = {.lock = PTHREAD_MUTEX_INITIALIZER, .changed = PTHREAD_COND_INITIALIZER};

struct km_client *km_remote_client(void)
{
    return client;
}

void km_remote_set_client(struct km_client *next)
{
    struct km_client *previous = atomic_exchange(&client, next);

    /* A call can outlast C_Finalize, for example in C_WaitForSlotEvent. Its client is leaked. */
    if (n_calls == 0)
        km_client_free(previous);
}

void km_remote_after_fork(void)
{
    n_calls = 0;
    memset(&changes, 0, sizeof(changes));
    changes.lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    changes.changed = (pthread_cond_t)PTHREAD_COND_INITIALIZER;
}

Kmw__Key km_remote_key(const struct km_cached_object *cached)
{
    Kmw__Key key = KMW__KEY__INIT;

    key.id = cached->is_alias ? km_bytes(cached->origin, KM_ID_LEN) : cached->object->id;
    key.sealed = cached->object->sealed;
    return key;
}

/* --- one request --- */

/* True if the only parameter of the request's mechanism is a peer's public key. */
static bool is_plain_ecdh(const Kmw__Request *request)
{
    return request->op_case == KMW__REQUEST__OP_KEY_DERIVE &&
           request->key_derive->mechanism->public_data.len > 0 &&
           request->key_derive->mechanism->kdf == CKD_NULL;
}

/* Chooses the log level for a server's error. It is a warning unless it is routine in PKCS#11 and
 * the return value explains it. */
static enum km_log_level level_of(const Kmw__Reply *reply, CK_RV rv, const Kmw__Request *request)
{
    if (reply->has_login_ended || reply->is_policy_denial)
        return KM_LOG_WARN;

    switch (rv) {
    /* For a change, this means an expired registration, which is renewed. Otherwise the
     * certificate has the wrong role. */
    case CKR_FUNCTION_REJECTED:
        return request->change ? KM_LOG_INFO : KM_LOG_WARN;
    case CKR_USER_NOT_LOGGED_IN:
    case CKR_PIN_INCORRECT:
    case CKR_OBJECT_HANDLE_INVALID:
    /* The application's peers can cause these at will. */
    case CKR_SIGNATURE_INVALID:
    case CKR_SIGNATURE_LEN_RANGE:
    case CKR_ENCRYPTED_DATA_INVALID:
    case CKR_ENCRYPTED_DATA_LEN_RANGE:
    case CKR_AEAD_DECRYPT_FAILED:
        return KM_LOG_INFO;
    case CKR_MECHANISM_PARAM_INVALID:
        return is_plain_ecdh(request) ? KM_LOG_INFO : KM_LOG_WARN;
    default:
        return KM_LOG_WARN;
    }
}

/* Token versions repeat after a restore. An offset per history keeps objects that were cached
 * before it from passing as current. */
static void note_version(struct km_token_entry *token, Kmw__Reply *reply)
{
    if (!token || reply->token_version == 0)
        return;

    reply->token_version += reply->history / 2;

    KM_MODULE_LOCK_GUARD();
    if (reply->token_version >= token->version || reply->history != token->history) {
        token->history = reply->history;
        token->version = reply->token_version;

        /* A client that is only refused must not go on with what it has cached. */
        if (reply->rv == CKR_OK)
            token->version_ms = km_boot_ms();
    }
}

/* The caller holds the module lock. */
static bool has_current_ticket(const struct km_token_entry *token, const Kmw__Request *request)
{
    return request->ticket.len > 0 && request->ticket.len == token->login.ticket_len &&
           memcmp(request->ticket.data, token->login.ticket, request->ticket.len) == 0;
}

/* Logs out, unless the login is newer than the one that `request` was sent with. */
static void note_login_ended(struct km_token_entry *token, const Kmw__Request *request)
{
    KM_MODULE_LOCK_GUARD();
    if (has_current_ticket(token, request))
        km_login_ended(token);
}

/* Replaces values that a server must not pass to the application: those outside the standard,
 * and CKR_BUFFER_TOO_SMALL, which would refer to the application's own buffers. */
static CK_RV sanitize_rv(CK_RV rv)
{
    return rv > CKR_PARAMETER_SET_NOT_SUPPORTED || rv == CKR_BUFFER_TOO_SMALL ? CKR_DEVICE_ERROR
                                                                              : rv;
}

/* Sends `request` as it is and checks the reply. */
static CK_RV send_within(struct km_token_entry *token, Kmw__Request *request, unsigned timeout_ms,
                         Kmw__Reply__ResultCase expected, Kmw__Reply **ret)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    n_calls++;
    enum km_err err = km_client_call_within(client, request, timeout_ms, &reply);
    n_calls--;
    if (err != KM_OK)
        return km_err_rv(err); /* the client has logged the cause */

    note_version(token, reply);
    if (token && reply->has_login_ended)
        note_login_ended(token, request);

    /* The wrong role must not be mistaken for an expired registration. */
    CK_RV rv = reply->is_wrong_role && request->change ? CKR_TOKEN_WRITE_PROTECTED
                                                       : sanitize_rv(reply->rv);
    if (rv != CKR_OK && reply->reason && reply->reason[0] != '\0')
        km_log(level_of(reply, rv, request), "refused with %s: %s %s", KM_RV_NAME(rv),
               reply->reason,
               km_request_reference(request->id, reply->rule, (char[KM_REFERENCE_SIZE]){0}));
    KM_TRY(rv);

    if (expected != KMW__REPLY__RESULT__NOT_SET && reply->result_case != expected) {
        km_log(KM_LOG_ERROR,
               "unexpected reply from a server: result type %d instead of %d (request %016" PRIx64
               ")",
               (int)reply->result_case, (int)expected, request->id);
        return CKR_DEVICE_ERROR;
    }

    *ret = KM_TAKE(reply);
    return CKR_OK;
}

static CK_RV send_request(struct km_token_entry *token, Kmw__Request *request,
                          Kmw__Reply__ResultCase expected, Kmw__Reply **ret)
{
    return send_within(token, request, KM_CONFIGURED_TIMEOUT, expected, ret);
}

/* Sends `request` with the login's ticket, if there is one. The ticket is copied, so that no lock
 * is held during the request. `*ret_is_replaced` is set if the login has another ticket by now. */
static CK_RV send_with_ticket(struct km_token_entry *token, Kmw__Request *request,
                              Kmw__Reply__ResultCase expected, Kmw__Reply **ret,
                              bool *ret_is_replaced)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer ticket = {0};
    CK_RV rv;

    assert(token);
    km_module_lock();
    CK_USER_TYPE user = token->login.user;
    if (km_token_entry_uses_waiver(token))
        rv = km_buffer_add(&ticket, KM_WAIVER_TICKET, KM_WAIVER_TICKET_LEN, SIZE_MAX);
    else
        rv = km_buffer_add(&ticket, token->login.ticket, token->login.ticket_len, SIZE_MAX);
    km_module_unlock();

    request->ticket = km_bytes(ticket.data, ticket.len);
    if (rv == CKR_OK)
        rv = send_request(token, request, expected, ret);

    if (rv == CKR_USER_NOT_LOGGED_IN && user != KM_USER_NONE) {
        km_module_lock();
        *ret_is_replaced = token->login.user == user && !has_current_ticket(token, request);
        km_module_unlock();
    }

    request->ticket = km_bytes(NULL, 0);
    return rv;
}

/* Repeats a request that was refused because another thread's C_SetPIN replaced the ticket. */
static CK_RV send_logged_in(struct km_token_entry *token, Kmw__Request *request,
                            Kmw__Reply__ResultCase expected, Kmw__Reply **ret)
{
    bool is_replaced = false;
    CK_RV rv = send_with_ticket(token, request, expected, ret, &is_replaced);

    return is_replaced ? send_with_ticket(token, request, expected, ret, &is_replaced) : rv;
}

/* --- changes --- */

static CK_RV register_client(void)
{
    Kmw__ClientRegister op = KMW__CLIENT_REGISTER__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    CK_RV rv = send_request(NULL, &request, KMW__REPLY__RESULT_CLIENT_REGISTER, &reply);

    pthread_mutex_lock(&changes.lock);
    changes.is_registering = false;
    if (rv == CKR_OK) {
        assert(reply);
        uint32_t window = reply->client_register->window;
        changes.session = reply->client_register->session;
        changes.history = reply->history;
        changes.window = MIN(MAX(window, 1), WINDOW_MAX);
        changes.ttl_ms = (int64_t)reply->client_register->ttl_ms;
        changes.used_ms = km_boot_ms();
        changes.next = 1;
        changes.acked = 0;
        memset(changes.is_done, 0, sizeof(changes.is_done));
    }

    pthread_cond_broadcast(&changes.changed);
    pthread_mutex_unlock(&changes.lock);
    return rv;
}

/* A registration counts as expired after half of its lifetime, so that it cannot expire while a
 * request is being retried. */
static bool is_registered(void)
{
    return changes.session != 0 &&
           (changes.ttl_ms == 0 || km_boot_ms() - changes.used_ms < changes.ttl_ms / 2);
}

/* Waits on changes.changed; the caller holds changes.lock. The thread re-enters the fork barrier
 * without that lock, because a pending fork may be waiting for a thread that needs the lock. */
static void wait_for_change(void)
{
    km_fork_barrier_suspend();
    pthread_cond_wait(&changes.changed, &changes.lock);
    pthread_mutex_unlock(&changes.lock);
    km_fork_barrier_resume();
    pthread_mutex_lock(&changes.lock);
}

/* Assigns the next change number. Registers first if necessary, and waits while the window is
 * full. */
static CK_RV begin_change(Kmw__Change *change)
{
    pthread_mutex_lock(&changes.lock);
    for (;;) {
        if (changes.is_registering) {
            wait_for_change();
        } else if (!is_registered()) {
            changes.is_registering = true;
            pthread_mutex_unlock(&changes.lock);
            KM_TRY(register_client());
            pthread_mutex_lock(&changes.lock);
        } else if (changes.next - changes.acked > changes.window) {
            wait_for_change();
        } else {
            break;
        }
    }

    change->session = changes.session;
    change->history = changes.history;
    change->number = changes.next++;
    change->acked = changes.acked;
    changes.used_ms = km_boot_ms();
    pthread_mutex_unlock(&changes.lock);
    return CKR_OK;
}

static void end_change(const Kmw__Change *change, CK_RV rv)
{
    pthread_mutex_lock(&changes.lock);
    if (change->session == changes.session && change->history == changes.history) {
        changes.is_done[change->number % WINDOW_MAX] = true;
        while (changes.acked + 1 < changes.next &&
               changes.is_done[(changes.acked + 1) % WINDOW_MAX])
            changes.is_done[++changes.acked % WINDOW_MAX] = false;
        if (rv == CKR_FUNCTION_REJECTED)
            changes.session = 0;
    }

    pthread_cond_broadcast(&changes.changed);
    pthread_mutex_unlock(&changes.lock);
}

static CK_RV send_change(struct km_token_entry *token, Kmw__Request *request,
                         Kmw__Reply__ResultCase expected, Kmw__Reply **ret)
{
    Kmw__Change change = KMW__CHANGE__INIT;
    CK_RV rv = CKR_FUNCTION_REJECTED;

    /* CKR_FUNCTION_REJECTED means that the registration has expired, so renew it once. */
    for (int attempt = 0; attempt < 2 && rv == CKR_FUNCTION_REJECTED; attempt++) {
        KM_TRY(begin_change(&change));
        request->change = &change;
        rv = token ? send_logged_in(token, request, expected, ret)
                   : send_request(NULL, request, expected, ret);
        request->change = NULL;
        end_change(&change, rv);
    }

    return rv == CKR_FUNCTION_REJECTED ? CKR_DEVICE_ERROR : rv;
}

static CK_RV send_by_kind(struct km_token_entry *token, Kmw__Request *request,
                          enum km_remote_kind kind, Kmw__Reply__ResultCase expected,
                          Kmw__Reply **ret)
{
    switch (kind) {
    case KM_REMOTE_CHANGE:
        return send_change(token, request, expected, ret);
    case KM_REMOTE_READ:
        return send_logged_in(token, request, expected, ret);
    case KM_REMOTE_NO_TICKET:
        break;
    }

    return send_request(token, request, expected, ret);
}

/* Every PIN attempt may change the token's flags. The usual login, a correct PIN after no wrong
 * one, changes nothing and must not cost another request for the list of tokens. */
static bool may_change_flags(const struct km_token_entry *token, const Kmw__Request *request,
                             CK_RV rv)
{
    const CK_FLAGS after_wrong_pin =
        CKF_USER_PIN_COUNT_LOW | CKF_USER_PIN_LOCKED | CKF_SO_PIN_COUNT_LOW | CKF_SO_PIN_LOCKED;

    switch (request->op_case) {
    case KMW__REQUEST__OP_TOKEN_INIT:
    case KMW__REQUEST__OP_PIN_INIT:
    case KMW__REQUEST__OP_PIN_SET:
        return true;
    case KMW__REQUEST__OP_LOGIN:
        break;
    case KMW__REQUEST__OP_USE:
        if (request->use->context_pin.len == 0)
            return false;
        break;
    default:
        return false;
    }

    if (rv != CKR_OK)
        return true;

    assert(token); /* a PIN belongs to a token */
    KM_MODULE_LOCK_GUARD();
    return token->info && (token->info->flags & after_wrong_pin);
}

CK_RV km_remote_call(struct km_token_entry *token, Kmw__Request *request, enum km_remote_kind kind,
                     Kmw__Reply__ResultCase expected, Kmw__Reply **ret)
{
    if (token)
        request->token = km_bytes(token->id, KM_ID_LEN);

    CK_RV rv = send_by_kind(token, request, kind, expected, ret);
    if (rv != CKR_OK)
        km_session_note_failure();

    /* A process sees its own changes at once. After a failure, the outcome may be unknown. */
    if (token && kind == KM_REMOTE_CHANGE) {
        km_bulk_wipe_token(token);
        km_listing_note_change(token);
    }

    if (may_change_flags(token, request, rv))
        km_tokens_invalidate();
    return rv;
}

/* --- requests that several C_ functions use --- */

CK_RV km_remote_token_list(bool hsm_mechanisms, unsigned timeout_ms, Kmw__Reply **ret)
{
    Kmw__TokenList op = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&op.base);

    op.hsm_mechanisms = request.needs_hsm = hsm_mechanisms;
    CK_RV rv = send_within(NULL, &request, timeout_ms, KMW__REPLY__RESULT_TOKEN_LIST, ret);
    if (rv != CKR_OK)
        km_session_note_failure();
    return rv;
}

CK_RV km_remote_use(struct km_session *session, struct km_operation *op, const uint8_t *data,
                    size_t len, bool is_part, const uint8_t *signature, size_t signature_len,
                    struct km_buffer *ret)
{
    static const Kmw__CryptoRequest__Operation operations[KM_OPERATIONS] = {
        [KM_OP_ENCRYPT] = KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT,
        [KM_OP_DECRYPT] = KMW__CRYPTO_REQUEST__OPERATION__DECRYPT,
        [KM_OP_SIGN] = KMW__CRYPTO_REQUEST__OPERATION__SIGN,
        [KM_OP_VERIFY] = KMW__CRYPTO_REQUEST__OPERATION__VERIFY,
        [KM_OP_SIGN_RECOVER] = KMW__CRYPTO_REQUEST__OPERATION__SIGN_RECOVER,
    };
    Kmw__Key key = km_remote_key(op->key);
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    Kmw__Request request = km_request_of(&use.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    KM_REQUIRE(!op->needs_pin || op->has_pin, CKR_USER_NOT_LOGGED_IN);
    use.operation = operations[km_operation_base_kind(op)];
    use.key = &key;
    use.mechanism = op->param;
    use.data = km_bytes(data, len);
    use.data_is_digest = op->digest != NULL;
    use.is_part = is_part;
    use.signature = km_bytes(signature, signature_len);
    if (op->has_pin) {
        use.context_pin = km_bytes(op->pin.data, op->pin.len);
        use.generation = op->pin_generation;
    }

    if (km_operation_base_kind(op) == KM_OP_SIGN && op->mech->key_type == CKK_SLH_DSA)
        request.timeout_ms = KM_SLOW_TIMEOUT_MS;
    request.needs_hsm = op->key->object->needs_hsm;

    CK_RV rv =
        km_remote_call(session->token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_USE, &reply);
    if (rv == CKR_OBJECT_HANDLE_INVALID || rv == CKR_KEY_HANDLE_INVALID) {
        /* The key was destroyed, or the key from which it descends, so drop its handle. */
        KM_MODULE_LOCK_GUARD();
        km_object_entry_drop(km_object_entry_by_id(session->token, op->key->object->id.data));
        return CKR_KEY_HANDLE_INVALID;
    }

    if (rv == CKR_PIN_EXPIRED) /* the PIN has changed since C_Login */
        return CKR_USER_NOT_LOGGED_IN;
    KM_TRY(rv);

    ProtobufCBinaryData *result = &reply->use->data;
    km_buffer_free(ret);
    *ret = (struct km_buffer){KM_TAKE(result->data), result->len, result->len};
    return CKR_OK;
}

CK_RV km_remote_take_object(Kmw__Reply *reply, size_t i, struct km_cached_object **ret)
{
    KM_REQUIRE(reply->objects->objects[i]->id.len == KM_ID_LEN, CKR_DEVICE_ERROR);
    *ret = km_cached_object_new(KM_TAKE(reply->objects->objects[i]), reply->token_version);
    return *ret ? CKR_OK : CKR_HOST_MEMORY;
}

static CK_RV fetch_object(struct km_token_entry *token, CK_OBJECT_HANDLE handle,
                          const uint8_t id[KM_ID_LEN], struct km_cached_object **ret)
{
    Kmw__Key key = KMW__KEY__INIT;
    Kmw__ObjectGet op = KMW__OBJECT_GET__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    key.id = km_bytes(id, KM_ID_LEN);
    op.key = &key;
    CK_RV rv = km_remote_call(token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_OBJECTS, &reply);
    if (rv == CKR_OBJECT_HANDLE_INVALID) {
        KM_MODULE_LOCK_GUARD();
        km_object_entry_drop(km_object_entry_get(handle));
    }
    KM_TRY(rv);

    KM_REQUIRE(reply->objects->n_objects == 1, CKR_DEVICE_ERROR);
    KM_TRY(km_remote_take_object(reply, 0, ret));
    km_object_entry_update(handle, *ret);
    return CKR_OK;
}

/* How old a cached token object may be. */
enum age {
    AGE_ANY,            /* any cached copy is acceptable */
    AGE_KNOWN_TO_EXIST, /* the object existed at most KM_CACHE_VALID_MS ago */
    AGE_SAME_VERSION,   /* the token was unchanged at most KM_CACHE_VALID_MS ago */
    AGE_NONE,           /* always fetch */
};

/* The caller holds the module lock. */
static bool is_current(const struct km_token_entry *token, const struct km_cached_object *cached,
                       enum age age)
{
    bool is_confirmed = km_token_entry_is_unchanged(token, cached->token_version);

    switch (age) {
    case AGE_ANY:
        return true;
    case AGE_KNOWN_TO_EXIST:
        return is_confirmed || km_boot_ms() - cached->read_ms < KM_CACHE_VALID_MS;
    case AGE_SAME_VERSION:
        return is_confirmed;
    case AGE_NONE:
        break;
    }

    return false;
}

/* Sets `*ret` to the cached copy if it is recent enough, and otherwise to NULL. */
static CK_RV look_up(const struct km_token_entry *token, CK_OBJECT_HANDLE handle, enum age age,
                     uint8_t ret_id[KM_ID_LEN], struct km_cached_object **ret)
{
    KM_MODULE_LOCK_GUARD();
    const struct km_object_entry *object = km_object_entry_get(handle);

    KM_REQUIRE(object && object->token == token, CKR_OBJECT_HANDLE_INVALID);
    KM_REQUIRE(!object->is_private || km_token_entry_user(token) == CKU_USER,
               CKR_USER_NOT_LOGGED_IN);

    bool is_usable = object->cached &&
                     (object->session != KM_SESSION_NONE || is_current(token, object->cached, age));
    *ret = is_usable ? km_cached_object_ref(object->cached) : NULL;
    memcpy(ret_id, object->id, KM_ID_LEN);
    return CKR_OK;
}

static CK_RV get_object(struct km_session *session, CK_OBJECT_HANDLE handle, enum age age,
                        struct km_cached_object **ret)
{
    uint8_t id[KM_ID_LEN];

    KM_TRY(look_up(session->token, handle, age, id, ret));
    return *ret ? CKR_OK : fetch_object(session->token, handle, id, ret);
}

CK_RV km_remote_get_object(struct km_session *session, CK_OBJECT_HANDLE handle, bool may_be_stale,
                           struct km_cached_object **ret)
{
    return get_object(session, handle, may_be_stale ? AGE_ANY : AGE_SAME_VERSION, ret);
}

CK_RV km_remote_read_attributes(struct km_session *session, CK_OBJECT_HANDLE handle, bool is_exact,
                                struct km_cached_object **ret)
{
    return get_object(session, handle, is_exact ? AGE_NONE : AGE_KNOWN_TO_EXIST, ret);
}

/* Sends `op` for `cached`, and checks that the reply has one object. */
static CK_RV get_value(struct km_session *session, const struct km_cached_object *cached,
                       Kmw__ObjectGet op, Kmw__Reply **ret)
{
    Kmw__Key key = km_remote_key(cached);
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_secret_reply_freep) Kmw__Reply *reply = NULL;

    op.key = &key;
    request.export_id = op.with_secrets ? km_session_export_id(session) : 0;
    KM_TRY(km_remote_call(session->token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_OBJECTS,
                          &reply));
    KM_REQUIRE(reply->objects->n_objects == 1, CKR_DEVICE_ERROR);
    *ret = KM_TAKE(reply);
    return CKR_OK;
}

CK_RV km_remote_get_secrets(struct km_session *session, const struct km_cached_object *cached,
                            Kmw__Reply **ret)
{
    Kmw__ObjectGet op = KMW__OBJECT_GET__INIT;

    op.with_secrets = true;
    return get_value(session, cached, op, ret);
}

CK_RV km_remote_get_for_local_use(struct km_session *session, const struct km_operation *op,
                                  Kmw__Reply **ret)
{
    Kmw__ObjectGet get = KMW__OBJECT_GET__INIT;

    get.local_use_mechanism = op->mech->type;
    return get_value(session, op->key, get, ret);
}

void km_secret_reply_freep(Kmw__Reply **reply)
{
    if (!*reply)
        return;

    for (size_t i = 0; i < (*reply)->objects->n_objects; i++) {
        const Kmw__Object *object = (*reply)->objects->objects[i];
        for (size_t k = 0; k < object->n_attrs; k++)
            km_wipe(object->attrs[k]->value.data, object->attrs[k]->value.len);
    }

    kmw__reply__free_unpacked(*reply, NULL);
}

CK_RV km_remote_add_objects(struct km_session *session, Kmw__Reply *reply, size_t n,
                            CK_OBJECT_HANDLE *const *ret)
{
    KM_REQUIRE(reply->objects->n_objects == n, CKR_DEVICE_ERROR);

    for (size_t i = 0; i < n; i++) {
        KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;

        KM_TRY(km_remote_take_object(reply, i, &cached));
        CK_SESSION_HANDLE owner = cached->is_token ? KM_SESSION_NONE : session->handle;
        KM_TRY(km_object_entry_put(session, owner, cached, ret[i]));
    }

    return CKR_OK;
}

CK_RV km_remote_create(struct km_session *session, Kmw__Request *request, bool is_on_token,
                       size_t n, CK_OBJECT_HANDLE *const *ret)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    KM_TRY(km_remote_call(session->token, request, is_on_token ? KM_REMOTE_CHANGE : KM_REMOTE_READ,
                          KMW__REPLY__RESULT_OBJECTS, &reply));
    return km_remote_add_objects(session, reply, n, ret);
}
