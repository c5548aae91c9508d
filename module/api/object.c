/* SPDX-License-Identifier: Apache-2.0
 *
 * Creating, copying and destroying objects (PKCS#11 v2.40 5.7). The servers handle token objects
 * and objects that contain a secret. All others are local to the module; see
 * module/core/session_object.h. Runs under the session's lock.
 */

#include "common/pkcs11/attr.h"
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/fixed_object.h"
#include "module/core/new_template.h"
#include "module/core/remote.h"
#include "module/core/session_object.h"

/* Issues a handle for a new local object and takes ownership of `object`. `origin` is the key of
 * which it is an alias, or NULL. */
static CK_RV add_local_object(struct km_session *session, Kmw__Object *object,
                              const struct km_cached_object *origin, CK_OBJECT_HANDLE *ret)
{
    KM_CLEANUP(km_cached_object_unrefp)
    struct km_cached_object *cached = origin ? km_cached_object_new_alias(object, origin)
                                             : km_cached_object_new(object, 0 /* token_version */);

    KM_REQUIRE(cached, CKR_HOST_MEMORY);
    KM_REQUIRE(!cached->is_private || km_login_user(session->token) == CKU_USER,
               CKR_USER_NOT_LOGGED_IN);
    return km_object_entry_put(session, session->handle, cached, ret);
}

static CK_RV create_remote(struct km_session *session, Kmw__Template *template,
                           CK_OBJECT_HANDLE *ret)
{
    bool is_on_token = km_attr_bool(template->attrs, template->n_attrs, CKA_TOKEN, false);
    Kmw__ObjectCreate op = KMW__OBJECT_CREATE__INIT;
    Kmw__Request request = km_request_of(&op.base);

    KM_TRY(km_session_check_writable(session, is_on_token));
    op.template_ = template;
    return km_remote_create(session, &request, is_on_token, 1, &ret);
}

CK_RV C_CreateObject(CK_SESSION_HANDLE hSession, CK_ATTRIBUTE *pTemplate, CK_ULONG ulCount,
                     CK_OBJECT_HANDLE_PTR phObject)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_message_freep) Kmw__Template *template = NULL;
    Kmw__Object *object = NULL;
    struct km_error error = {0};

    KM_REQUIRE(phObject, CKR_ARGUMENTS_BAD);
    KM_TRY(km_new_template_read(pTemplate, ulCount, &template));
    if (!km_session_object_is_local(template))
        return create_remote(session, template, phObject);

    CK_RV rv =
        km_session_object_new(template, km_login_user(session->token) == CKU_SO, &object, &error);
    if (rv == CKR_OK)
        return add_local_object(session, object, NULL, phObject);

    km_template_log(&error);
    return rv;
}

/* --- copies --- */

static CK_RV copy_remote(struct km_session *session, const struct km_cached_object *source,
                         Kmw__Template *template, bool is_on_token, CK_OBJECT_HANDLE *ret)
{
    Kmw__Key key = km_remote_key(source);
    Kmw__ObjectCopy op = KMW__OBJECT_COPY__INIT;
    Kmw__Request request = km_request_of(&op.base);

    op.source = &key;
    op.template_ = template;
    return km_remote_create(session, &request, is_on_token, 1, &ret);
}

static CK_RV copy_local_to_token(struct km_session *session, const struct km_cached_object *source,
                                 const Kmw__Template *template, CK_OBJECT_HANDLE *ret)
{
    KM_CLEANUP(km_message_freep) Kmw__Template *whole = NULL;

    KM_TRY(km_session_object_template(source->object, template, &whole));
    return create_remote(session, whole, ret);
}

/* Copies to a local session object. The value of a private data object on the token is sealed
 * and must be fetched first. */
static CK_RV copy_to_local(struct km_session *session, const struct km_cached_object *source,
                           const Kmw__Template *template, CK_OBJECT_HANDLE *ret)
{
    bool is_sealed = source->is_token && source->is_private && source->class == CKO_DATA;
    bool is_so = km_login_user(session->token) == CKU_SO;
    Kmw__Object *object = NULL;
    KM_CLEANUP(km_secret_reply_freep) Kmw__Reply *reply = NULL;

    if (is_sealed) {
        KM_TRY(km_remote_get_secrets(session, source, &reply));
        km_session_end_export(session);
    }

    KM_TRY(km_session_object_copy(is_sealed ? reply->objects->objects[0] : source->object, template,
                                  is_so, &object));
    return add_local_object(session, object, NULL, ret);
}

/* A session copy of a sensitive token key is an alias: it has its own handle and attributes, but
 * every request names the original key. No key material is copied, so the copy cannot outlive
 * the key's revocation. The template may change only CKA_TOKEN, CKA_LABEL and CKA_ID.
 *
 * Refusing such copies is not an option. OpenSSL's provider makes one in every process, and a
 * refusal would stay in OpenSSL's error queue and fail the first TLS handshake. */
static CK_RV copy_as_alias(struct km_session *session, const struct km_cached_object *source,
                           Kmw__Template *template, CK_OBJECT_HANDLE *ret)
{
    Kmw__Object *object = NULL;

    for (size_t i = 0; i < template->n_attrs; i++) {
        const Kmw__Attr *attr = template->attrs[i];
        if (attr->type != CKA_TOKEN && attr->type != CKA_LABEL && attr->type != CKA_ID &&
            !km_session_object_has(source->object, attr))
            return KM_REFUSAL(CKR_ACTION_PROHIBITED, "a session copy of a sensitive token key can "
                                                     "change only CKA_LABEL and CKA_ID");
    }

    KM_TRY(km_session_object_copy(source->object, template, km_login_user(session->token) == CKU_SO,
                                  &object));
    return add_local_object(session, object, source, ret);
}

static CK_RV copy(struct km_session *session, const struct km_cached_object *source,
                  Kmw__Template *template, CK_OBJECT_HANDLE *ret)
{
    bool is_on_token =
        km_attr_bool(template->attrs, template->n_attrs, CKA_TOKEN, source->is_token);
    bool has_secret = source->class == CKO_PRIVATE_KEY || source->class == CKO_SECRET_KEY;

    KM_REQUIRE(!km_is_fixed_object(source), CKR_ACTION_PROHIBITED);
    KM_TRY(km_session_check_writable(session, is_on_token));

    bool is_sensitive_on_token = source->is_token && km_cached_bool(source, CKA_SENSITIVE, true);
    if (has_secret && !is_on_token && (source->is_alias || is_sensitive_on_token))
        return copy_as_alias(session, source, template, ret);
    if (has_secret || (source->is_token && is_on_token))
        return copy_remote(session, source, template, is_on_token, ret);
    if (is_on_token)
        return copy_local_to_token(session, source, template, ret);

    return copy_to_local(session, source, template, ret);
}

CK_RV C_CopyObject(CK_SESSION_HANDLE hSession, CK_OBJECT_HANDLE hObject, CK_ATTRIBUTE *pTemplate,
                   CK_ULONG ulCount, CK_OBJECT_HANDLE_PTR phNewObject)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *source = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Template *template = NULL;

    KM_REQUIRE(phNewObject, CKR_ARGUMENTS_BAD);
    KM_TRY(km_remote_get_object(session, hObject, true /* may_be_stale: the server checks again */,
                                &source));
    KM_TRY(km_template_read(pTemplate, ulCount, &template));
    KM_TRY(copy(session, source, template, phNewObject));

    /* No server sees the uses of a public session key, so it must follow its original's state. */
    KM_MODULE_LOCK_GUARD();
    struct km_object_entry *entry = km_object_entry_get(*phNewObject);
    if (entry && entry->session != KM_SESSION_NONE)
        entry->original = km_object_entry_original(hObject);
    return CKR_OK;
}

/* --- destruction and size --- */

static CK_RV destroy_remote(struct km_session *session, const struct km_cached_object *cached)
{
    Kmw__ObjectDestroy op = KMW__OBJECT_DESTROY__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    KM_TRY(km_session_check_writable(session, true /* is_on_token */));
    op.id = cached->object->id;
    return km_remote_call(session->token, &request, KM_REMOTE_CHANGE, KMW__REPLY__RESULT_DONE,
                          &reply);
}

CK_RV C_DestroyObject(CK_SESSION_HANDLE hSession, CK_OBJECT_HANDLE hObject)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;
    CK_RV rv = CKR_OK;

    KM_TRY(km_remote_get_object(session, hObject, true /* may_be_stale: the server checks again */,
                                &cached));
    if (cached->is_token && !km_is_fixed_object(cached))
        rv = destroy_remote(session, cached);
    else if (!km_cached_bool(cached, CKA_DESTROYABLE, true))
        rv = KM_REFUSAL(CKR_ACTION_PROHIBITED, "the object's CKA_DESTROYABLE is false");

    /* The handle is dropped also if another application has destroyed the object. */
    if (rv != CKR_OK && rv != CKR_OBJECT_HANDLE_INVALID)
        return rv;

    KM_MODULE_LOCK_GUARD();
    km_object_entry_drop(km_object_entry_get(hObject));
    return rv;
}

CK_RV C_GetObjectSize(CK_SESSION_HANDLE hSession, CK_OBJECT_HANDLE hObject, CK_ULONG_PTR pulSize)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;

    KM_REQUIRE(pulSize, CKR_ARGUMENTS_BAD);
    KM_TRY(km_remote_get_object(session, hObject, false /* may_be_stale */, &cached));
    *pulSize = kmw__object__get_packed_size(cached->object);
    return CKR_OK;
}
