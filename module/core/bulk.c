/* SPDX-License-Identifier: Apache-2.0
 *
 * Local ciphers and MACs with session keys that are extractable and not sensitive. The
 * application may read such a key anyway, so sending its data to a server would only cost time.
 *
 * A server decides, for each mechanism, whether the module gets a copy of the key, for which
 * operations, and for how long (the policy's `local_use`). Every part of a message checks that
 * lifetime. The module has no thread of its own, so an expired copy is wiped by the application's
 * next call.
 *
 * The copy is stored in the cached object, and is accessed only under the module lock.
 */
#include "module/core/bulk.h"

#include "common/crypto/mac.h"
#include "common/pkcs11/attr.h"
#include "common/util/clock.h"
#include "module/core/check.h"
#include "module/core/local.h"
#include "module/core/remote.h"

#include <stdatomic.h>
#include <string.h>
#include <sys/param.h>

#define KEY_MAX KM_GENERIC_SECRET_MAX
#define REFUSAL_VALID_MS 1000 /* how long the module does not ask again after a refusal */
#define WIPE_INTERVAL_MS 100  /* the least time between two searches for expired copies */

/* Fetching a key is an export, which waits for the leader and for the audit log's disk. That pays
 * for a long input, or after a few short ones that follow each other closely. */
#define LONG_INPUT_MIN 4096 /* bytes */
#define SHORT_CALLS_MAX 2
#define PAUSE_MAX_MS 1000

/* The key for one computation, during which another thread may wipe the object's copy. */
struct working_key {
    size_t len; /* 0: a server must compute, and the other fields are not set */
    const struct km_algorithms *algorithms;
    EVP_CIPHER_CTX *schedule; /* taken from the decision; may be NULL */
    uint8_t data[KEY_MAX];
};

/* When km_bulk_wipe_expired next has work (km_boot_ms). Written under the module lock. */
static _Atomic int64_t next_wipe_ms = INT64_MAX;

/* --- wiping --- */

static void wipe_if_expired(struct km_object_entry *object, void *now_ms)
{
    struct km_local_key *local = &object->cached->local;

    if (!local->value.data)
        return;

    if (local->expires_ms > *(int64_t *)now_ms)
        next_wipe_ms = MIN(next_wipe_ms, local->expires_ms);
    else
        km_local_key_wipe(local);
}

/* The caller holds the module lock. */
static void wipe_expired_at(int64_t now_ms)
{
    next_wipe_ms = INT64_MAX;
    km_object_entry_each_session_object(NULL, wipe_if_expired, &now_ms);
}

void km_bulk_wipe_expired(void)
{
    if (next_wipe_ms == INT64_MAX)
        return;

    int64_t now_ms = km_boot_ms();
    if (now_ms < next_wipe_ms)
        return;

    KM_MODULE_LOCK_GUARD();
    wipe_expired_at(now_ms);
    next_wipe_ms = MAX(next_wipe_ms, now_ms + WIPE_INTERVAL_MS);
}

void km_bulk_wipe_token(const struct km_token_entry *token)
{
    if (next_wipe_ms == INT64_MAX)
        return;

    KM_MODULE_LOCK_GUARD();
    km_object_entry_each_session_object(token, wipe_if_expired, &(int64_t){INT64_MAX});
}

void km_bulk_after_fork(void)
{
    wipe_expired_at(INT64_MAX);
}

/* --- getting the key --- */

static bool is_secret_session_key(const struct km_cached_object *cached)
{
    return cached->class == CKO_SECRET_KEY && !cached->is_token && cached->object->sealed.len > 0;
}

/* Only a shortcut: a server or take_copy would refuse any other key. */
static bool is_readable(const struct km_cached_object *cached)
{
    const Kmw__Object *object = cached->object;

    return !km_cached_bool(cached, CKA_SENSITIVE, true) &&
           km_cached_bool(cached, CKA_EXTRACTABLE, false) &&
           km_attr_ulong(object->attrs, object->n_attrs, CKA_VALUE_LEN, 0) <= KEY_MAX;
}

/* True if the key has not been changed or removed since the operation began, for example by a
 * logout. The caller holds the module lock. */
static bool is_still_cached(const struct km_session *session, const struct km_cached_object *cached)
{
    const struct km_object_entry *object =
        km_object_entry_by_id(session->token, cached->object->id.data);

    return object && object->cached == cached;
}

/* Returns the decision on the mechanism of `op`, or else the one that ends first. The caller holds
 * the module lock. */
static struct km_local_decision *decision_for(const struct km_operation *op)
{
    struct km_local_decision *decisions = op->key->local.decisions;
    struct km_local_decision *first = decisions;

    for (size_t i = 0; i < KM_LOCAL_DECISIONS; i++) {
        if (decisions[i].mechanism == op->mech->type)
            return &decisions[i];
        if (decisions[i].expires_ms < first->expires_ms)
            first = &decisions[i];
    }

    return first;
}

static bool is_encrypting(const struct km_operation *op)
{
    return km_operation_base_kind(op) == KM_OP_ENCRYPT;
}

static bool permits(const struct km_local_decision *decision, const struct km_operation *op)
{
    return decision->mechanism == op->mech->type &&
           (decision->functions & km_operation_rows[km_operation_base_kind(op)].flag);
}

/* Leaves `ret` empty unless `decision` permits `op`. The caller holds the module lock. */
static void read_copy(const struct km_operation *op, struct km_local_decision *decision,
                      struct working_key *ret)
{
    const struct km_secret *value = &op->key->local.value;

    ret->algorithms = permits(decision, op) ? km_local_algorithms() : NULL;
    if (!ret->algorithms)
        return;

    memcpy(ret->data, value->data, value->len);
    ret->len = value->len;
    ret->schedule = KM_TAKE(decision->schedules[is_encrypting(op)]);
}

/* Ends a computation. The key schedule is kept for the next one, unless the copy has been wiped
 * meanwhile. Takes the module lock. */
static void release_key(const struct km_operation *op, struct working_key *key)
{
    km_wipe(key->data, key->len);
    if (!key->schedule)
        return;

    KM_MODULE_LOCK_GUARD();
    struct km_local_decision *decision = decision_for(op);
    EVP_CIPHER_CTX **kept = &decision->schedules[is_encrypting(op)];

    if (permits(decision, op) && !*kept)
        *kept = key->schedule;
    else
        EVP_CIPHER_CTX_free(key->schedule);
}

static CK_FLAGS functions_of(const Kmw__LocalUse *use)
{
    return (use->may_encrypt ? CKF_ENCRYPT : 0) | (use->may_decrypt ? CKF_DECRYPT : 0) |
           (use->may_sign ? CKF_SIGN : 0) | (use->may_verify ? CKF_VERIFY : 0);
}

/* Stores the copy that `reply` grants, and returns that decision or else a refusal. `reply` may be
 * NULL. The caller holds the module lock. */
static struct km_local_decision take_copy(struct km_local_key *local, const Kmw__Reply *reply,
                                          int64_t requested_ms)
{
    const struct km_local_decision refusal = {.expires_ms = km_boot_ms() + REFUSAL_VALID_MS};

    if (!reply || !reply->objects->local_use)
        return refusal;

    const Kmw__LocalUse *use = reply->objects->local_use;
    const ProtobufCBinaryData *value = km_attr_value_of(reply->objects->objects[0], CKA_VALUE);
    int64_t expires_ms = requested_ms + use->lifetime_ms;

    if (!value || value->len == 0 || value->len > KEY_MAX)
        return refusal;
    if (!local->value.data && km_secret_new_from(&local->value, value->data, value->len) != KM_OK)
        return refusal;

    local->expires_ms = MAX(local->expires_ms, expires_ms);
    next_wipe_ms = MIN(next_wipe_ms, expires_ms);
    return (struct km_local_decision){.expires_ms = expires_ms, .functions = functions_of(use)};
}

/* If a server refuses, the operation itself goes to a server, which then reports any error. */
static CK_RV fetch(struct km_session *session, const struct km_operation *op,
                   struct working_key *ret)
{
    int64_t requested_ms = km_boot_ms();
    KM_CLEANUP(km_secret_reply_freep) Kmw__Reply *reply = NULL;

    CK_RV rv = km_remote_get_for_local_use(session, op, &reply);

    /* The end of a login is reported only once. */
    KM_REQUIRE(rv != CKR_DEVICE_ERROR && rv != CKR_USER_NOT_LOGGED_IN, rv);

    KM_MODULE_LOCK_GUARD();
    if (!is_still_cached(session, op->key))
        return CKR_OK;

    struct km_local_decision *decision = decision_for(op);

    km_local_decision_wipe(decision);
    *decision = take_copy(&op->key->local, reply, requested_ms);
    decision->mechanism = op->mech->type;
    read_copy(op, decision, ret);
    return CKR_OK;
}

/* Reads the copy if a decision is in force. Returns true if it is worth asking for one
 * instead. The caller holds the module lock. */
static bool use_copy(const struct km_operation *op, size_t len, struct working_key *ret)
{
    struct km_local_key *local = &op->key->local;
    struct km_local_decision *decision = decision_for(op);
    int64_t now_ms = km_boot_ms();

    if (now_ms - local->used_ms > PAUSE_MAX_MS)
        local->n_calls = 0;
    local->used_ms = now_ms;

    if (now_ms >= decision->expires_ms)
        return len >= LONG_INPUT_MIN || local->n_calls >= SHORT_CALLS_MAX;

    read_copy(op, decision, ret);
    return false;
}

static CK_RV get_key(struct km_session *session, const struct km_operation *op, size_t len,
                     struct working_key *ret)
{
    ret->len = 0;
    if (op->needs_pin || op->param->generate_iv || !is_secret_session_key(op->key))
        return CKR_OK;

    /* A key that is changed or removed loses its decisions. */
    km_module_lock();
    bool should_fetch =
        use_copy(op, len, ret) && is_readable(op->key) && is_still_cached(session, op->key);
    km_module_unlock();

    return should_fetch ? fetch(session, op, ret) : CKR_OK;
}

void km_bulk_count_remote_call(const struct km_operation *op)
{
    if (!is_secret_session_key(op->key))
        return;

    KM_MODULE_LOCK_GUARD();
    op->key->local.n_calls = MIN(op->key->local.n_calls + 1, SHORT_CALLS_MAX);
}

/* --- computing --- */

CK_RV km_bulk_crypt(struct km_session *session, const struct km_operation *op, const uint8_t *in,
                    size_t len, bool is_part, uint8_t *out, size_t *ret_len, bool *ret_is_done)
{
    struct working_key key;

    *ret_is_done = false;
    KM_TRY(get_key(session, op, len, &key));
    if (key.len == 0)
        return CKR_OK;

    struct km_symmetric_job job = {.algorithms = &key.algorithms->symmetric,
                                   .mech = op->mech,
                                   .m = op->param,
                                   .key = key.data,
                                   .key_len = key.len,
                                   .in = in,
                                   .len = len,
                                   .is_encrypt = is_encrypting(op),
                                   .is_part = is_part,
                                   .out = out,
                                   .schedule = &key.schedule};
    CK_RV rv = km_symmetric_run(&job);

    release_key(op, &key);
    if (rv != CKR_OK) {
        km_wipe(out, job.out_len);
        return rv;
    }

    *ret_len = job.out_len;
    *ret_is_done = true;
    return CKR_OK;
}

static CK_RV append_mac(const struct km_mac_job *job, struct km_buffer *ret)
{
    uint8_t mac[KM_MAC_MAX];
    size_t len = 0;
    CK_RV rv = km_mac_sign(job, mac, &len);

    if (rv == CKR_OK)
        rv = km_buffer_add(ret, mac, len, SIZE_MAX);
    km_wipe(mac, sizeof(mac));
    return rv;
}

CK_RV km_bulk_sign_or_verify(struct km_session *session, struct km_operation *op,
                             const uint8_t *data, size_t len, const uint8_t *signature,
                             size_t signature_len, struct km_buffer *ret)
{
    struct working_key key;

    KM_TRY(get_key(session, op, len, &key));
    if (key.len == 0) {
        km_bulk_count_remote_call(op);
        return km_remote_use(session, op, data, len, false /* part */, signature, signature_len,
                             ret);
    }

    const struct km_mac_job job = {.algorithms = key.algorithms,
                                   .mech = op->mech,
                                   .m = op->param,
                                   .key = key.data,
                                   .key_len = key.len,
                                   .data = km_bytes(data, len)};
    CK_RV rv = km_operation_base_kind(op) == KM_OP_VERIFY
                   ? km_mac_verify(&job, signature, signature_len)
                   : append_mac(&job, ret);

    release_key(op, &key);
    return rv;
}
