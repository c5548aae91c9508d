/* SPDX-License-Identifier: Apache-2.0
 *
 * Local encryption and decryption with session keys that are extractable and not sensitive. The
 * application may read such a key anyway, so sending bulk data to a server would cost time and
 * protect nothing.
 *
 * The restrictions of a server still apply. A key is used only if a server has confirmed its
 * seal within the last second; a PIN change or the revocation of the key or an ancestor
 * invalidates the seal. The object must still exist in the module. Keys with validity dates and
 * keys of a strict token are always used on a server.
 *
 * The value is stored in the cached object and wiped with it. Runs under the session's lock.
 */
#include "module/core/bulk.h"

#include "common/crypto/symmetric.h"
#include "common/pkcs11/attr.h"
#include "common/util/clock.h"
#include "module/core/check.h"
#include "module/core/local.h"
#include "module/core/remote.h"

#include <string.h>

static bool has_date(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type)
{
    const Kmw__Attr *date = km_attr_find(cached->object->attrs, cached->object->n_attrs, type);

    return date && date->value.len > 0;
}

static bool is_readable_session_key(const struct km_cached_object *cached)
{
    Kmw__Attr **attrs = cached->object->attrs;
    size_t n = cached->object->n_attrs;

    return cached->class == CKO_SECRET_KEY && !cached->is_token && cached->object->sealed.len > 0 &&
           !km_attr_bool(attrs, n, CKA_SENSITIVE, true) &&
           km_attr_bool(attrs, n, CKA_EXTRACTABLE, false) && !has_date(cached, CKA_START_DATE) &&
           !has_date(cached, CKA_END_DATE);
}

/* True if the key has not been changed or removed since the operation began, for example by a
 * logout. The caller holds the module lock. */
static bool is_still_cached(const struct km_session *session, const struct km_cached_object *cached)
{
    const struct km_object_entry *object =
        km_object_entry_by_id(session->token, cached->object->id.data);

    return object && object->cached == cached;
}

/* Fetches the key's value, which also makes the server verify the seal. `*ret` stays NULL if
 * there is no locked memory for the value. */
static CK_RV fetch(struct km_session *session, struct km_cached_object *cached,
                   const struct km_secret **ret)
{
    struct km_secret value = KM_SECRET_EMPTY;
    int64_t requested_ms = km_boot_ms();
    Kmw__Reply *reply = NULL;
    const Kmw__Attr *attr;
    CK_RV rv = km_remote_get_secrets(session, cached, &reply);

    KM_REQUIRE(rv != CKR_OBJECT_HANDLE_INVALID, CKR_KEY_HANDLE_INVALID);
    KM_TRY(rv);
    attr = km_attr_find(reply->objects->objects[0]->attrs, reply->objects->objects[0]->n_attrs,
                        CKA_VALUE);
    if (attr && attr->value.len > 0 && km_secret_new(&value, attr->value.len) == KM_OK)
        memcpy(value.data, attr->value.data, attr->value.len);

    km_reply_free_secret(reply);
    km_module_lock();

    /* The value is set only once, so readers need no lock. */
    if (!cached->value.data)
        cached->value = km_secret_take(&value);
    if (cached->value.data && is_still_cached(session, cached)) {
        cached->value_ms = requested_ms;
        *ret = &cached->value;
    }

    km_module_unlock();
    km_secret_free(&value);
    return CKR_OK;
}

CK_RV km_bulk_key(struct km_session *session, struct km_operation *op, size_t len,
                  const struct km_secret **ret)
{
    struct km_cached_object *cached = op->key;
    bool may_compute;

    *ret = NULL;
    if (op->public_key || op->needs_pin || !is_readable_session_key(cached))
        return CKR_OK;

    km_module_lock();
    may_compute = is_still_cached(session, cached) &&
                  !(session->token->info && session->token->info->is_strict);
    if (may_compute && cached->value.data && km_boot_ms() - cached->value_ms < KM_BULK_VALID_MS)
        *ret = &cached->value;

    km_module_unlock();
    if (!may_compute || *ret || len < KM_BULK_MIN)
        return CKR_OK;

    return fetch(session, cached, ret);
}

CK_RV km_bulk_crypt(const struct km_operation *op, const struct km_secret *key, const uint8_t *in,
                    size_t len, bool is_part, uint8_t *out, size_t *ret_len)
{
    struct km_symmetric_job job = {.algorithms = km_local_symmetric(),
                                   .mech = op->mech,
                                   .m = op->param,
                                   .key = key->data,
                                   .key_len = key->len,
                                   .in = in,
                                   .len = len,
                                   .is_encrypt = op->kind == KM_OP_ENCRYPT,
                                   .is_part = is_part,
                                   .out = out};
    CK_RV rv;

    KM_REQUIRE(job.algorithms, CKR_HOST_MEMORY);
    rv = km_symmetric_run(&job);
    if (rv != CKR_OK)
        km_wipe(out, job.out_len);

    *ret_len = job.out_len;
    return rv;
}
