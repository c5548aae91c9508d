/* SPDX-License-Identifier: Apache-2.0
 *
 * C_GetAttributeValue and C_SetAttributeValue (PKCS#11 v2.40 5.7).
 *
 * Applications read attributes often, and usually twice: first the length, then the value. A
 * modifiable attribute is fetched from a server on every read, so that no application sees a
 * value older than one that another application has set. Three cases reuse the previous fetch:
 * reading a value right after its length, reading an object that the session's search has just
 * returned, and reading the names of a listed object (module/core/listing.c).
 *
 * Attributes that cannot change come from the cache; at worst the object was destroyed a moment
 * ago. Secret attributes are never cached for this purpose. Runs under the session's lock.
 */
#include "common/pkcs11/attr.h"
#include "common/util/clock.h"
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/fixed_object.h"
#include "module/core/listing.h"
#include "module/core/new_template.h"
#include "module/core/remote.h"
#include "module/core/session_object.h"

static bool is_sensitive_key(const struct km_cached_object *cached)
{
    return (cached->class == CKO_PRIVATE_KEY || cached->class == CKO_SECRET_KEY) &&
           (km_cached_bool(cached, CKA_SENSITIVE, true) ||
            !km_cached_bool(cached, CKA_EXTRACTABLE, false));
}

static bool is_secret(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type)
{
    const struct km_attr_row *row = km_attr_row(type, cached->class, cached->key_type);

    return row && (row->flags & (KM_AF_SECRET | (cached->is_private ? KM_AF_SEALED : 0)));
}

/* True if the attribute is sealed and may be read, so that a server must supply it. */
static bool must_fetch_secret(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type)
{
    return is_secret(cached, type) && !is_sensitive_key(cached) &&
           !km_attr_value_of(cached->object, type);
}

static bool can_change(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type)
{
    const struct km_attr_row *row = km_attr_row(type, cached->class, cached->key_type);

    return row && (row->flags & KM_AF_SET);
}

/* Fills one entry of the application's template from `source`. */
static CK_RV copy_attribute(const struct km_cached_object *cached, const Kmw__Object *source,
                            CK_ATTRIBUTE *entry)
{
    const Kmw__Attr *attr =
        km_attr_find(source->attrs, source->n_attrs, km_attr_type_from_ck(entry->type));
    CK_RV rv = CKR_ATTRIBUTE_TYPE_INVALID;

    if (is_secret(cached, entry->type) && is_sensitive_key(cached))
        rv = CKR_ATTRIBUTE_SENSITIVE;
    else if (attr)
        return km_attr_to_ck(attr, entry);

    entry->ulValueLen = CK_UNAVAILABLE_INFORMATION;
    return rv;
}

/* Fills every entry that can be filled, and returns the first error. */
static CK_RV copy_attributes(const struct km_cached_object *cached, const Kmw__Object *source,
                             CK_ATTRIBUTE *template, CK_ULONG count)
{
    CK_RV rv = CKR_OK;

    for (CK_ULONG i = 0; i < count; i++) {
        CK_RV one = copy_attribute(cached, source, &template[i]);
        if (rv == CKR_OK)
            rv = one;
    }

    return rv;
}

/* Answers a query for the length of a readable session key's value, which is no secret. That saves
 * an export for each derived key. Returns false for any other template. */
static bool copy_value_len(const struct km_cached_object *cached, CK_ATTRIBUTE *template,
                           CK_ULONG count)
{
    const Kmw__Object *object = cached->object;
    CK_ULONG len = km_attr_ulong(object->attrs, object->n_attrs, CKA_VALUE_LEN, 0);

    if (count != 1 || template->type != CKA_VALUE || template->pValue || cached->is_token ||
        cached->class != CKO_SECRET_KEY || len == 0)
        return false;

    template->ulValueLen = len;
    return true;
}

/* As copy_attributes, including the sealed attributes. They are fetched for this call and then
 * wiped. */
static CK_RV copy_with_secrets(struct km_session *session, const struct km_cached_object *cached,
                               CK_ATTRIBUTE *template, CK_ULONG count)
{
    KM_CLEANUP(km_secret_reply_freep) Kmw__Reply *reply = NULL;
    CK_RV rv = km_remote_get_secrets(session, cached, &reply);

    /* A suspended or revoked key is treated as sensitive, and so is a value that the policy
     * withholds. */
    if (rv == CKR_KEY_FUNCTION_NOT_PERMITTED) {
        rv = copy_attributes(cached, cached->object, template, count);
        return rv == CKR_ATTRIBUTE_TYPE_INVALID ? CKR_ATTRIBUTE_SENSITIVE : rv;
    }

    KM_TRY(rv);
    return copy_attributes(cached, reply->objects->objects[0], template, count);
}

CK_RV km_object_secret_value(struct km_session *session, CK_OBJECT_HANDLE handle,
                             struct km_buffer *ret)
{
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;
    KM_CLEANUP(km_secret_reply_freep) Kmw__Reply *reply = NULL;
    CK_RV rv = km_remote_get_object(session, handle, false /* may_be_stale */, &cached);

    KM_REQUIRE(rv != CKR_OBJECT_HANDLE_INVALID, CKR_KEY_HANDLE_INVALID);
    KM_TRY(rv);
    if (cached->class != CKO_SECRET_KEY || is_sensitive_key(cached))
        return KM_REFUSAL(CKR_KEY_INDIGESTIBLE, "C_DigestKey needs a secret key that is readable");

    KM_TRY(km_remote_get_secrets(session, cached, &reply));
    km_session_end_export(session);

    const ProtobufCBinaryData *value = km_attr_value_of(reply->objects->objects[0], CKA_VALUE);
    KM_REQUIRE(value, CKR_KEY_INDIGESTIBLE);
    return km_buffer_add(ret, value->data, value->len, SIZE_MAX);
}

/* Which modifiable attributes may come from the previous fetch; see the top of the file. */
enum reuse {
    REUSE_NONE,
    REUSE_LISTED, /* those for which km_listing_may_answer is true */
    REUSE_ALL,
};

static enum reuse reuse_of(const struct km_session *session, CK_OBJECT_HANDLE handle,
                           bool wants_values)
{
    KM_MODULE_LOCK_GUARD();
    const struct km_object_entry *object = km_object_entry_get(handle);

    if (!object || object->token != session->token || object->session != KM_SESSION_NONE)
        return REUSE_NONE;

    const struct km_cached_object *cached = object->cached;
    bool is_listed = km_listing_is_current(object);
    bool is_recent = cached && cached->token_version == session->token->version &&
                     km_boot_ms() - cached->read_ms < KM_CACHE_VALID_MS;

    if (is_recent && wants_values && cached == session->size_queried)
        return REUSE_ALL;
    if ((is_recent || is_listed) && km_find_has_returned(&session->find, handle))
        return REUSE_ALL;

    /* One call can take several pages, of which the search remembers only the last. */
    if (is_listed && session->find.is_active &&
        object->listed.number == session->find.listing.mark.number)
        return REUSE_ALL;
    return is_listed ? REUSE_LISTED : REUSE_NONE;
}

static bool must_be_exact(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type,
                          enum reuse reuse)
{
    if (reuse == REUSE_ALL || (reuse == REUSE_LISTED && km_listing_may_answer(cached, type)))
        return false;
    return can_change(cached, type) && !must_fetch_secret(cached, type);
}

/* Returns a copy of the object that is recent enough for the attributes in `template`.
 * `wants_values` is false if the application asks only for lengths. */
static CK_RV read_object(struct km_session *session, CK_OBJECT_HANDLE handle,
                         const CK_ATTRIBUTE *template, CK_ULONG count, bool wants_values,
                         struct km_cached_object **ret)
{
    enum reuse reuse = reuse_of(session, handle, wants_values);
    bool is_exact = false;

    KM_TRY(km_remote_read_attributes(session, handle, false /* exact */, ret));

    for (CK_ULONG i = 0; i < count; i++)
        is_exact |= must_be_exact(*ret, template[i].type, reuse);
    if (!is_exact || !(*ret)->is_token)
        return CKR_OK;

    km_cached_object_unref(KM_TAKE(*ret));
    return km_remote_read_attributes(session, handle, true /* exact */, ret);
}

static CK_RV get_attributes(struct km_session *session, CK_OBJECT_HANDLE handle,
                            CK_ATTRIBUTE *template, CK_ULONG count)
{
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;
    bool wants_secrets = false;
    bool wants_values = false;
    CK_RV rv;

    for (CK_ULONG i = 0; i < count; i++)
        wants_values |= template[i].pValue != NULL;
    KM_TRY(read_object(session, handle, template, count, wants_values, &cached));

    for (CK_ULONG i = 0; i < count; i++)
        wants_secrets |= must_fetch_secret(cached, template[i].type);
    if (!wants_secrets)
        rv = copy_attributes(cached, cached->object, template, count);
    else if (copy_value_len(cached, template, count))
        rv = CKR_OK;
    else
        rv = copy_with_secrets(session, cached, template, count);

    /* A call that the application will repeat belongs to the same export, and to its approval. */
    bool will_be_repeated = !wants_values || rv == CKR_BUFFER_TOO_SMALL || rv == CKR_DEVICE_ERROR;
    if (wants_secrets && !will_be_repeated)
        km_session_end_export(session);

    km_cached_object_unref(session->size_queried);
    session->size_queried = wants_values ? NULL : km_cached_object_ref(cached);
    return rv;
}

/* The application's template may be misaligned or overlap the buffers that it points to, so it
 * is copied before anything is written. */
CK_RV C_GetAttributeValue(CK_SESSION_HANDLE hSession, CK_OBJECT_HANDLE hObject,
                          CK_ATTRIBUTE *pTemplate, CK_ULONG ulCount)
{
    KM_SESSION(session, hSession);
    CK_ATTRIBUTE template[KM_ATTRS_MAX];

    KM_REQUIRE(pTemplate || ulCount == 0, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(ulCount <= KM_ATTRS_MAX, CKR_ARGUMENTS_BAD);
    if (ulCount > 0)
        memcpy(template, (const void *)pTemplate, ulCount * sizeof(template[0]));

    CK_RV rv = get_attributes(session, hObject, template, ulCount);
    if (ulCount > 0)
        memcpy((void *)pTemplate, template, ulCount * sizeof(template[0]));
    return rv;
}

/* --- setting --- */

static CK_RV set_remote(struct km_session *session, const struct km_cached_object *cached,
                        Kmw__Template *template, struct km_cached_object **ret)
{
    Kmw__Key key = km_remote_key(cached);
    Kmw__ObjectSet op = KMW__OBJECT_SET__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    op.key = &key;
    op.template_ = template;
    KM_TRY(km_remote_call(session->token, &request,
                          cached->is_token ? KM_REMOTE_CHANGE : KM_REMOTE_READ,
                          KMW__REPLY__RESULT_OBJECTS, &reply));
    KM_REQUIRE(reply->objects->n_objects == 1, CKR_DEVICE_ERROR);
    return km_remote_take_object(reply, 0, ret);
}

static CK_RV set_local(struct km_session *session, const struct km_cached_object *cached,
                       const Kmw__Template *template, struct km_cached_object **ret)
{
    Kmw__Object *changed = NULL;

    KM_TRY(km_session_object_set(cached->object, template, km_login_user(session->token) == CKU_SO,
                                 &changed));
    *ret = cached->is_alias ? km_cached_object_new_alias(changed, cached)
                            : km_cached_object_new(changed, 0 /* token_version */);
    return *ret ? CKR_OK : CKR_HOST_MEMORY;
}

CK_RV C_SetAttributeValue(CK_SESSION_HANDLE hSession, CK_OBJECT_HANDLE hObject,
                          CK_ATTRIBUTE *pTemplate, CK_ULONG ulCount)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *changed = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Template *template = NULL;

    KM_REQUIRE(pTemplate, CKR_ARGUMENTS_BAD);
    KM_TRY(km_remote_get_object(session, hObject, true /* may_be_stale: the server checks again */,
                                &cached));
    KM_TRY(km_template_read(pTemplate, ulCount, &template));
    KM_REQUIRE(!km_is_fixed_object(cached), CKR_ACTION_PROHIBITED);
    KM_TRY(km_session_check_writable(session, cached->is_token));
    if (template->n_attrs == 0)
        return CKR_OK;

    bool has_secret = cached->class == CKO_PRIVATE_KEY || cached->class == CKO_SECRET_KEY;
    if (cached->is_token || (has_secret && !cached->is_alias))
        KM_TRY(set_remote(session, cached, template, &changed));
    else
        KM_TRY(set_local(session, cached, template, &changed));

    km_object_entry_update(hObject, changed);
    return CKR_OK;
}
