/* SPDX-License-Identifier: Apache-2.0
 *
 * Local encryption and decryption with session keys that are extractable and not sensitive. The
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

#include "common/crypto/symmetric.h"
#include "common/util/clock.h"
#include "module/core/check.h"
#include "module/core/local.h"
#include "module/core/remote.h"

#include <stdatomic.h>
#include <string.h>
#include <sys/param.h>

#define KEY_MAX 64            /* bytes; AES-256 in XTS mode */
#define REFUSAL_VALID_MS 1000 /* how long the module does not ask again after a refusal */
#define WIPE_INTERVAL_MS 100  /* the least time between two searches for expired copies */

/* Fetching a key is an export, which waits for the leader and for the audit log's disk. That pays
 * for a long input, or after a few short ones that follow each other closely. */
#define LONG_INPUT_MIN 4096 /* bytes */
#define SHORT_CALLS_MAX 2
#define PAUSE_MAX_MS 1000

/* The key for one computation, during which another thread may wipe the object's copy. */
struct working_key {
    uint8_t data[KEY_MAX];
    size_t len; /* 0: a server must compute */
};

/* When km_bulk_wipe_expired next has work (km_boot_ms). Written under the module lock. */
static _Atomic int64_t next_wipe_ms = INT64_MAX;

/* --- wiping --- */

static void wipe_if_expired(struct km_object_entry *object, void *now_ms)
{
    struct km_local_key *local = &object->cached->local;

    if (!local->value.data)
        return;

    if (local->expires_ms > *(int64_t *)now_ms) {
        next_wipe_ms = MIN(next_wipe_ms, local->expires_ms);
        return;
    }

    /* The count of calls stays, so that a busy key is fetched again at once. */
    km_secret_free(&local->value);
    local->expires_ms = 0;
    memset(local->decisions, 0, sizeof(local->decisions));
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

/* Only a shortcut: a server would refuse any other key. */
static bool is_readable_session_key(const struct km_cached_object *cached)
{
    return cached->class == CKO_SECRET_KEY && !cached->is_token && cached->object->sealed.len > 0 &&
           !km_cached_bool(cached, CKA_SENSITIVE, true) &&
           km_cached_bool(cached, CKA_EXTRACTABLE, false);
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

/* Leaves `ret` empty unless `decision` permits `op`. The caller holds the module lock. */
static void read_copy(const struct km_operation *op, const struct km_local_decision *decision,
                      struct working_key *ret)
{
    const struct km_secret *value = &op->key->local.value;
    bool is_encrypt = km_operation_base_kind(op) == KM_OP_ENCRYPT;

    if (!(is_encrypt ? decision->may_encrypt : decision->may_decrypt))
        return;

    memcpy(ret->data, value->data, value->len);
    ret->len = value->len;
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
    return (struct km_local_decision){
        .expires_ms = expires_ms, .may_encrypt = use->may_encrypt, .may_decrypt = use->may_decrypt};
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
    const struct km_local_decision *decision = decision_for(op);
    int64_t now_ms = km_boot_ms();

    if (now_ms - local->used_ms > PAUSE_MAX_MS)
        local->n_calls = 0;
    local->used_ms = now_ms;

    if (now_ms >= decision->expires_ms)
        return len >= LONG_INPUT_MIN || local->n_calls >= SHORT_CALLS_MAX;

    if (decision->mechanism == op->mech->type)
        read_copy(op, decision, ret);
    return false;
}

static CK_RV get_key(struct km_session *session, const struct km_operation *op, size_t len,
                     struct working_key *ret)
{
    if (op->public_key || op->needs_pin || op->param->generate_iv ||
        !is_readable_session_key(op->key))
        return CKR_OK;

    km_module_lock();
    bool should_fetch = is_still_cached(session, op->key) && use_copy(op, len, ret);
    km_module_unlock();

    return should_fetch ? fetch(session, op, ret) : CKR_OK;
}

void km_bulk_count_remote_call(const struct km_operation *op)
{
    KM_MODULE_LOCK_GUARD();
    op->key->local.n_calls = MIN(op->key->local.n_calls + 1, SHORT_CALLS_MAX);
}

/* --- computing --- */

CK_RV km_bulk_crypt(struct km_session *session, const struct km_operation *op, const uint8_t *in,
                    size_t len, bool is_part, uint8_t *out, size_t *ret_len, bool *ret_is_done)
{
    struct working_key key = {.len = 0};

    *ret_is_done = false;
    KM_TRY(get_key(session, op, len, &key));
    if (key.len == 0)
        return CKR_OK;

    struct km_symmetric_job job = {.algorithms = km_local_symmetric(),
                                   .mech = op->mech,
                                   .m = op->param,
                                   .key = key.data,
                                   .key_len = key.len,
                                   .in = in,
                                   .len = len,
                                   .is_encrypt = km_operation_base_kind(op) == KM_OP_ENCRYPT,
                                   .is_part = is_part,
                                   .out = out};
    CK_RV rv = job.algorithms ? km_symmetric_run(&job) : CKR_HOST_MEMORY;

    km_wipe(&key, sizeof(key));
    if (rv != CKR_OK) {
        km_wipe(out, job.out_len);
        return rv;
    }

    *ret_len = job.out_len;
    *ret_is_done = true;
    return CKR_OK;
}
