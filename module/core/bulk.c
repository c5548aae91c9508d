/* SPDX-License-Identifier: Apache-2.0
 *
 * Local encryption and decryption with session keys that are extractable and not sensitive. The
 * application may read such a key anyway, so sending bulk data to a server would only cost time.
 *
 * A server decides whether the module gets a copy of the key, for which operations, and for how
 * long (the policy's `local_use`). Every part of a message checks that lifetime. The module has no
 * thread of its own, so an expired copy is wiped by the application's next call.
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

    if (local->expires_ms <= *(int64_t *)now_ms)
        km_local_key_wipe(local);
    else if (local->value.data)
        next_wipe_ms = MIN(next_wipe_ms, local->expires_ms);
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

/* Leaves `ret` empty unless the copy may be used for `op`. The caller holds the module lock. */
static void read_copy(const struct km_operation *op, struct working_key *ret)
{
    const struct km_local_key *local = &op->key->local;
    bool is_allowed = op->kind == KM_OP_ENCRYPT ? local->may_encrypt : local->may_decrypt;

    if (!is_allowed)
        return;

    memcpy(ret->data, local->value.data, local->value.len);
    ret->len = local->value.len;
}

/* Returns the copy that `reply` grants, or else a refusal. `reply` may be NULL. */
static struct km_local_key copy_from(const Kmw__Reply *reply, int64_t requested_ms)
{
    struct km_local_key local = {.expires_ms = km_boot_ms() + REFUSAL_VALID_MS};

    if (!reply || !reply->objects->local_use)
        return local;

    const Kmw__LocalUse *use = reply->objects->local_use;
    const ProtobufCBinaryData *value = km_attr_value_of(reply->objects->objects[0], CKA_VALUE);

    if (!value || value->len == 0 || value->len > KEY_MAX ||
        km_secret_new_from(&local.value, value->data, value->len) != KM_OK)
        return local;

    local.expires_ms = requested_ms + use->lifetime_ms;
    local.may_encrypt = use->may_encrypt;
    local.may_decrypt = use->may_decrypt;
    return local;
}

/* If a server refuses, the operation itself goes to a server, which then reports any error. */
static CK_RV fetch(struct km_session *session, const struct km_operation *op,
                   struct working_key *ret)
{
    int64_t requested_ms = km_boot_ms();
    KM_CLEANUP(km_secret_reply_freep) Kmw__Reply *reply = NULL;

    CK_RV rv = km_remote_get_for_local_use(session, op, &reply);
    KM_REQUIRE(rv != CKR_DEVICE_ERROR, rv);

    struct km_local_key local = copy_from(reply, requested_ms);

    KM_MODULE_LOCK_GUARD();
    if (is_still_cached(session, op->key)) {
        km_local_key_wipe(&op->key->local);
        op->key->local = local;
        next_wipe_ms = MIN(next_wipe_ms, local.expires_ms);
        read_copy(op, ret);
    } else {
        km_local_key_wipe(&local);
    }

    return CKR_OK;
}

static CK_RV get_key(struct km_session *session, const struct km_operation *op, size_t len,
                     struct working_key *ret)
{
    if (op->public_key || op->needs_pin || !is_readable_session_key(op->key))
        return CKR_OK;

    km_module_lock();
    bool is_cached = is_still_cached(session, op->key);
    bool is_decided = km_boot_ms() < op->key->local.expires_ms;
    if (is_cached && is_decided)
        read_copy(op, ret);
    km_module_unlock();

    if (!is_cached || is_decided || len < KM_BULK_MIN)
        return CKR_OK;

    return fetch(session, op, ret);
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
                                   .is_encrypt = op->kind == KM_OP_ENCRYPT,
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
