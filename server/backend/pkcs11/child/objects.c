/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists and removes token objects. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/adopt.h"

#include "common/util/clock.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <stdlib.h>

#define PAGE_OBJECTS 256
#define PAGE_MS 500 /* a slow HSM returns shorter pages */

/* --- reading --- */

CK_RV km_token_objects_find(struct km_p11 *p11, CK_SESSION_HANDLE session, struct km_attrs attrs,
                            struct km_handles *ret)
{
    km_p11_lock_objects(p11);
    CK_RV rv = km_object_find_all(&p11->library, session, attrs, ret);
    km_p11_unlock_objects(p11);

    return rv;
}

/* yubihsm-pkcs11 finds nothing if the template has CKK_EC_EDWARDS. */
void km_search_by_key_type(struct km_attrs *attrs, CK_KEY_TYPE type)
{
    if (type != CKK_EC_EDWARDS)
        km_attrs_ulong(attrs, CKA_KEY_TYPE, type);
}

CK_RV km_object_read(const struct km_hsm_object *object, CK_ATTRIBUTE *attr)
{
    return object->p11->library.f->C_GetAttributeValue(object->session, object->handle, attr, 1);
}

bool km_object_flag(const struct km_hsm_object *object, CK_ATTRIBUTE_TYPE type)
{
    CK_BBOOL value = CK_FALSE;

    return km_object_read(object, &(CK_ATTRIBUTE){type, &value, sizeof(value)}) == CKR_OK && value;
}

static CK_RV read_name(const struct km_hsm_object *object, CK_ATTRIBUTE_TYPE type, uint8_t *storage,
                       ProtobufCBinaryData *ret)
{
    CK_ATTRIBUTE attr = {type, storage, KM_OBJECT_NAME_MAX};
    CK_RV rv = km_object_read(object, &attr);

    if (rv == CKR_ATTRIBUTE_TYPE_INVALID)
        return CKR_OK;
    if (rv == CKR_BUFFER_TOO_SMALL)
        return CKR_OBJECT_HANDLE_INVALID;

    if (rv == CKR_OK && attr.ulValueLen <= KM_OBJECT_NAME_MAX)
        *ret = km_bytes(storage, attr.ulValueLen);
    return rv;
}

CK_RV km_object_names_read(const struct km_hsm_object *object, struct km_object_names *ret)
{
    CK_OBJECT_CLASS class = 0;
    CK_ULONG type = 0;

    KM_TRY(km_object_read(object, &(CK_ATTRIBUTE){CKA_CLASS, &class, sizeof(class)}));

    if (class != CKO_PRIVATE_KEY && class != CKO_SECRET_KEY && class != CKO_CERTIFICATE)
        return CKR_OBJECT_HANDLE_INVALID;

    CK_ATTRIBUTE subtype = {class == CKO_CERTIFICATE ? CKA_CERTIFICATE_TYPE : CKA_KEY_TYPE, &type,
                            sizeof(type)};
    KM_TRY(km_object_read(object, &subtype));

    kmw__hsm_object__init(&ret->message);
    ret->message.handle = object->handle;
    ret->message.class_ = class;
    ret->message.key_type = type;

    KM_TRY(read_name(object, CKA_ID, ret->id, &ret->message.id));
    return read_name(object, CKA_LABEL, ret->label, &ret->message.cka_label);
}

CK_RV km_object_check_listed(const struct km_hsm_object *object, const Kmw__HsmObject *listed)
{
    struct km_object_names names;
    const Kmw__HsmObject *actual = &names.message;

    KM_TRY(km_object_names_read(object, &names));

    bool is_same = actual->class_ == listed->class_ && actual->key_type == listed->key_type &&
                   km_bytes_equal(actual->id, listed->id) &&
                   km_bytes_equal(actual->cka_label, listed->cka_label);
    return is_same && km_object_flag(object, CKA_TOKEN) ? CKR_OK : CKR_OBJECT_HANDLE_INVALID;
}

CK_RV km_p11_reply_pack(struct km_p11_reply *reply, const ProtobufCMessage *message)
{
    return km_message_pack(message, &reply->message.data) == KM_OK ? CKR_OK : CKR_HOST_MEMORY;
}

/* --- requests --- */

CK_RV km_object_request_run(struct km_p11 *p11, km_object_request_fn *run, Kmh__Request *request,
                            struct km_p11_reply *ret)
{
    CK_SESSION_HANDLE session;

    if (!request->token_object)
        return CKR_ARGUMENTS_BAD;

    KM_TRY(km_library_session_take(&p11->library, &session));
    CK_RV rv = run(p11, session, request, ret);
    km_library_session_release(&p11->library, session, rv);
    return rv;
}

/* Lists the objects whose handles are above the request's. */
static CK_RV list_page(struct km_p11 *p11, CK_SESSION_HANDLE session, Kmh__Request *request,
                       struct km_p11_reply *ret)
{
    KM_CLEANUP(km_freep) struct km_object_names *storage = calloc(PAGE_OBJECTS, sizeof(*storage));
    KM_CLEANUP(km_handles_fini) struct km_handles found = {0};
    Kmw__HsmListReply page = KMW__HSM_LIST_REPLY__INIT;
    Kmw__HsmObject *objects[PAGE_OBJECTS];

    if (!storage)
        return CKR_HOST_MEMORY;

    KM_TRY(km_token_objects_find(p11, session, (struct km_attrs){.n = 0}, &found));
    int64_t deadline_ms = km_now_ms() + PAGE_MS;

    page.objects = objects;
    for (size_t i = 0; i < found.n && page.next == 0; i++) {
        struct km_object_names *names = &storage[page.n_objects];
        if (found.list[i] <= request->token_object->handle)
            continue;

        /* Skip an unreadable object: another session may be creating or destroying it. */
        CK_RV rv =
            km_object_names_read(&(struct km_hsm_object){p11, session, found.list[i]}, names);
        if (rv == CKR_OK)
            objects[page.n_objects++] = &names->message;
        else if (rv != CKR_OBJECT_HANDLE_INVALID &&
                 !(km_fault_may_be_refusal(rv) && km_p11_is_healthy(p11)))
            return rv;

        if (page.n_objects == PAGE_OBJECTS || km_now_ms() >= deadline_ms)
            page.next = found.list[i];
    }

    return km_p11_reply_pack(ret, &page.base);
}

enum km_backend_result km_p11_list(struct km_p11 *p11, Kmh__Request *request,
                                   struct km_p11_reply *ret, struct km_error *error)
{
    CK_RV rv = km_object_request_run(p11, list_page, request, ret);

    return km_p11_map_error(p11, rv, "listing objects", KM_BE_REFUSED, error);
}

static CK_RV remove_orphan(struct km_p11 *p11, CK_SESSION_HANDLE session, Kmh__Request *request,
                           struct km_p11_reply *ret)
{
    const Kmw__HsmObject *listed = request->token_object;

    (void)ret;
    KM_TRY(km_object_check_listed(&(struct km_hsm_object){p11, session, listed->handle}, listed));

    /* Key sets, adopted keys and the objects of other applications are never orphans. */
    enum km_creator creator = km_creator_of(p11->library.conf->cluster, listed, NULL);
    if (creator != KM_CREATOR_NATIVE && creator != KM_CREATOR_TRANSPORT)
        return CKR_ACTION_PROHIBITED;

    return p11->library.f->C_DestroyObject(session, listed->handle);
}

enum km_backend_result km_p11_remove(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    CK_RV rv = km_object_request_run(p11, remove_orphan, request, ret);

    if (rv == CKR_OBJECT_HANDLE_INVALID)
        return km_p11_refuse(rv, "the object has changed or is gone" KM_REMEDY "repeat the command",
                             error);
    return km_p11_map_error(p11, rv, "destroying an object", KM_BE_REFUSED, error);
}
