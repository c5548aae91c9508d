/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for deriving, wrapping, unwrapping and encapsulating keys. They run under the
 * session's lock.
 */
#include "module/core/key_creation.h"

#include "common/pkcs11/attr.h"
#include "module/core/check.h"
#include "module/core/remote.h"
#include "module/core/session_object.h"

CK_RV km_input_key_init(struct km_session *session, CK_OBJECT_HANDLE handle, CK_RV invalid,
                        CK_ATTRIBUTE_TYPE needs, struct km_input_key *ret)
{
    static const Kmw__Template unchanged = KMW__TEMPLATE__INIT;
    CK_RV rv = km_remote_get_object(session, handle,
                                    true /* may_be_stale: the server checks again */, &ret->cached);

    KM_REQUIRE(rv != CKR_OBJECT_HANDLE_INVALID, invalid);
    KM_TRY(rv);
    KM_REQUIRE(ret->cached->key_type != KM_KEY_TYPE_ANY, invalid);

    /* The server sees only the original key, so the restrictions of an alias are enforced here. */
    if (ret->cached->is_alias && !km_cached_bool(ret->cached, needs, false))
        return needs == CKA_EXTRACTABLE ? CKR_KEY_UNEXTRACTABLE : CKR_KEY_FUNCTION_NOT_PERMITTED;

    ret->key = km_remote_key(ret->cached);
    if (ret->cached->is_token || ret->cached->class != CKO_PUBLIC_KEY)
        return CKR_OK;

    KM_TRY(km_session_object_template(ret->cached->object, &unchanged, &ret->attributes));
    ret->key.public_key = ret->attributes;
    return CKR_OK;
}

void km_input_key_fini(struct km_input_key *key)
{
    kmw__template__free_unpacked(key->attributes, NULL);
    km_cached_object_unref(key->cached);
}

CK_RV km_key_creation_check_destination(const struct km_session *session,
                                        const Kmw__Template *template, bool *ret_is_on_token)
{
    *ret_is_on_token = km_attr_bool(template->attrs, template->n_attrs, CKA_TOKEN, false);
    return km_session_check_writable(session, *ret_is_on_token);
}

CK_RV km_key_creation_call(struct km_session *session, Kmw__Request *request, bool is_on_token,
                           CK_RV invalid, size_t n, CK_OBJECT_HANDLE *const *ret)
{
    /* After a failure no handle may look valid (PKCS#11 v3.2 6.42.9). */
    for (size_t i = 0; i < n && n > 1; i++)
        *ret[i] = CK_INVALID_HANDLE;

    CK_RV rv = km_remote_create(session, request, is_on_token, n, ret);
    return rv == CKR_OBJECT_HANDLE_INVALID ? invalid : rv;
}
