/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists and removes token objects, and recognizes keymoot's own by their names:
 *
 *                    CKA_ID                     CKA_LABEL
 *     key set        keymoot:CLUSTER            keymoot CLUSTER NUMBER ROLE
 *     transport key  keymoot:CLUSTER:transport  keymoot CLUSTER transport
 *     native key     the object id              keymoot CLUSTER key HISTORY INDEX TIME
 *
 * No state; any thread.
 */
#include "server/backend/pkcs11/child/adopt.h"

#include "common/util/clock.h"
#include "server/object/metadata.h"

#include <ctype.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define ID_PREFIX "keymoot:"
#define FIND_STEP 256
#define PAGE_OBJECTS 256
#define PAGE_MS 500 /* a slow HSM returns shorter pages */

/* --- names --- */

size_t km_native_label(const char *cluster, const Kml__CreationMark *mark,
                       char ret[KM_NATIVE_LABEL_SIZE])
{
    if (!mark)
        return (size_t)snprintf(ret, KM_NATIVE_LABEL_SIZE, "keymoot %s key", cluster);

    return (size_t)snprintf(ret, KM_NATIVE_LABEL_SIZE,
                            "keymoot %s key %016" PRIx64 " %" PRIu64 " %" PRIu64, cluster,
                            mark->history, mark->index, mark->time_s);
}

static void copy_text(const ProtobufCBinaryData *bytes, char ret[KM_NATIVE_LABEL_SIZE])
{
    size_t len = bytes->len < KM_NATIVE_LABEL_SIZE ? bytes->len : KM_NATIVE_LABEL_SIZE - 1;

    if (len > 0)
        memcpy(ret, bytes->data, len);
    ret[len] = '\0';
}

enum km_creator km_creator_of(const char *cluster, const Kmw__HsmObject *object,
                              Kml__CreationMark *ret_mark)
{
    Kml__CreationMark mark = KML__CREATION_MARK__INIT;
    char text[KM_NATIVE_LABEL_SIZE];
    char transport_id[KM_NATIVE_LABEL_SIZE];
    char owner[65];
    char word[16];

    if (ret_mark)
        *ret_mark = mark;

    copy_text(&object->id, text);
    snprintf(transport_id, sizeof(transport_id), ID_PREFIX "%s:transport", cluster);
    if (strcmp(text, transport_id) == 0)
        return KM_CREATOR_TRANSPORT;
    if (strncmp(text, ID_PREFIX, strlen(ID_PREFIX)) == 0)
        return KM_CREATOR_RESERVED;

    copy_text(&object->cka_label, text);
    int fields = sscanf(text, "keymoot%*1[ ]%64s %15s %16" SCNx64 " %19" SCNu64 " %19" SCNu64,
                        owner, word, &mark.history, &mark.index, &mark.time_s);
    if (fields < 2)
        return KM_CREATOR_FOREIGN;
    if (isdigit((unsigned char)word[0]) || strcmp(word, "transport") == 0)
        return KM_CREATOR_RESERVED;
    if (strcmp(word, "key") != 0)
        return KM_CREATOR_FOREIGN;
    if (strcmp(owner, cluster) != 0 || object->id.len != KM_OBJECT_ID_LEN ||
        object->class_ == CKO_CERTIFICATE)
        return KM_CREATOR_RESERVED;

    if (ret_mark && fields == 5)
        *ret_mark = mark;
    return KM_CREATOR_NATIVE;
}

/* --- reading --- */

static int compare_handles(const void *a, const void *b)
{
    CK_OBJECT_HANDLE left = *(const CK_OBJECT_HANDLE *)a;
    CK_OBJECT_HANDLE right = *(const CK_OBJECT_HANDLE *)b;

    return (left > right) - (left < right);
}

CK_RV km_token_objects_find(struct km_p11 *p11, CK_SESSION_HANDLE session, struct km_attrs attrs,
                            CK_OBJECT_HANDLE **ret, size_t *ret_n)
{
    CK_FUNCTION_LIST *f = p11->library.f;
    CK_ULONG n_found = 0;
    size_t n = 0;

    *ret = NULL;
    *ret_n = 0;
    km_attrs_bool(&attrs, CKA_TOKEN, true);

    CK_RV rv = f->C_FindObjectsInit(session, attrs.list, attrs.n);
    if (rv != CKR_OK)
        return rv;

    /* A library may return fewer handles than requested before it has reached the end. */
    do {
        CK_OBJECT_HANDLE *grown = realloc(*ret, (n + FIND_STEP) * sizeof(*grown));
        if (!grown) {
            rv = CKR_HOST_MEMORY;
            break;
        }

        *ret = grown;
        rv = f->C_FindObjects(session, grown + n, FIND_STEP, &n_found);
        n += n_found;
    } while (rv == CKR_OK && n_found > 0);

    f->C_FindObjectsFinal(session);
    if (rv != CKR_OK)
        return rv;

    qsort(*ret, n, sizeof(**ret), compare_handles);
    *ret_n = n;
    return CKR_OK;
}

static CK_RV read_attribute(const struct km_hsm_object *object, CK_ATTRIBUTE *attr)
{
    return object->p11->library.f->C_GetAttributeValue(object->session, object->handle, attr, 1);
}

bool km_object_flag(const struct km_hsm_object *object, CK_ATTRIBUTE_TYPE type)
{
    CK_BBOOL value = CK_FALSE;

    return read_attribute(object, &(CK_ATTRIBUTE){type, &value, sizeof(value)}) == CKR_OK && value;
}

static CK_RV read_name(const struct km_hsm_object *object, CK_ATTRIBUTE_TYPE type, uint8_t *storage,
                       ProtobufCBinaryData *ret)
{
    CK_ATTRIBUTE attr = {type, storage, KM_OBJECT_NAME_MAX};
    CK_RV rv = read_attribute(object, &attr);

    if (rv == CKR_ATTRIBUTE_TYPE_INVALID)
        return CKR_OK;
    if (rv == CKR_BUFFER_TOO_SMALL)
        return CKR_OBJECT_HANDLE_INVALID;

    if (rv == CKR_OK && attr.ulValueLen <= KM_OBJECT_NAME_MAX)
        *ret = (ProtobufCBinaryData){attr.ulValueLen, storage};
    return rv;
}

CK_RV km_object_names_read(const struct km_hsm_object *object, struct km_object_names *ret)
{
    CK_OBJECT_CLASS class = 0;
    CK_ULONG type = 0;

    CK_RV rv = read_attribute(object, &(CK_ATTRIBUTE){CKA_CLASS, &class, sizeof(class)});

    if (rv != CKR_OK)
        return rv;
    if (class != CKO_PRIVATE_KEY && class != CKO_SECRET_KEY && class != CKO_CERTIFICATE)
        return CKR_OBJECT_HANDLE_INVALID;

    CK_ATTRIBUTE subtype = {class == CKO_CERTIFICATE ? CKA_CERTIFICATE_TYPE : CKA_KEY_TYPE, &type,
                            sizeof(type)};
    rv = read_attribute(object, &subtype);

    kmw__hsm_object__init(&ret->message);
    ret->message.handle = object->handle;
    ret->message.class_ = class;
    ret->message.key_type = type;

    if (rv == CKR_OK)
        rv = read_name(object, CKA_ID, ret->id, &ret->message.id);
    if (rv == CKR_OK)
        rv = read_name(object, CKA_LABEL, ret->label, &ret->message.cka_label);
    return rv;
}

CK_RV km_object_check_listed(const struct km_hsm_object *object, const Kmw__HsmObject *listed)
{
    struct km_object_names names;
    const Kmw__HsmObject *actual = &names.message;

    CK_RV rv = km_object_names_read(object, &names);

    if (rv != CKR_OK)
        return rv;

    bool is_same = actual->class_ == listed->class_ && actual->key_type == listed->key_type &&
                   km_bytes_are_equal(&actual->id, &listed->id) &&
                   km_bytes_are_equal(&actual->cka_label, &listed->cka_label);
    return is_same && km_object_flag(object, CKA_TOKEN) ? CKR_OK : CKR_OBJECT_HANDLE_INVALID;
}

CK_RV km_answer_pack(struct km_answer *answer, const ProtobufCMessage *message)
{
    ProtobufCBinaryData *data = &answer->message.data;

    data->data = malloc(protobuf_c_message_get_packed_size(message) + 1);
    if (!data->data)
        return CKR_HOST_MEMORY;

    data->len = protobuf_c_message_pack(message, data->data);
    return CKR_OK;
}

/* --- calls --- */

static CK_RV list_page(struct km_p11 *p11, CK_SESSION_HANDLE session, uint64_t after,
                       struct km_answer *ret)
{
    Kmw__HsmListReply page = KMW__HSM_LIST_REPLY__INIT;
    Kmw__HsmObject *objects[PAGE_OBJECTS];
    CK_OBJECT_HANDLE *handles;
    size_t n;

    struct km_object_names *storage = calloc(PAGE_OBJECTS, sizeof(*storage));

    if (!storage)
        return CKR_HOST_MEMORY;

    CK_RV rv = km_token_objects_find(p11, session, (struct km_attrs){.n = 0}, &handles, &n);
    int64_t deadline_ms = km_now_ms() + PAGE_MS;

    page.objects = objects;
    for (size_t i = 0; i < n && rv == CKR_OK && page.next == 0; i++) {
        struct km_object_names *names = &storage[page.n_objects];
        if (handles[i] <= after)
            continue;

        /* Another session may be creating or destroying the object. */
        rv = km_object_names_read(&(struct km_hsm_object){p11, session, handles[i]}, names);
        if (rv == CKR_OK)
            objects[page.n_objects++] = &names->message;
        else if (rv == CKR_OBJECT_HANDLE_INVALID || km_p11_is_well(p11))
            rv = CKR_OK;

        if (page.n_objects == PAGE_OBJECTS || km_now_ms() >= deadline_ms)
            page.next = handles[i];
    }

    if (rv == CKR_OK)
        rv = km_answer_pack(ret, &page.base);
    free(handles);
    free(storage);
    return rv;
}

enum km_backend_result km_p11_list(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                   struct km_error *error)
{
    CK_SESSION_HANDLE session;
    CK_RV rv = call->token_object ? km_session_take(&p11->library, &session) : CKR_ARGUMENTS_BAD;

    if (rv == CKR_OK) {
        rv = list_page(p11, session, call->token_object->handle, ret);
        km_session_give(&p11->library, session, rv);
    }

    return km_p11_judge(p11, rv, "listing objects", KM_BE_DENIED, error);
}

enum km_backend_result km_p11_remove(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                     struct km_error *error)
{
    struct km_hsm_object object = {.p11 = p11};
    CK_RV rv =
        call->token_object ? km_session_take(&p11->library, &object.session) : CKR_ARGUMENTS_BAD;

    (void)ret;
    if (rv == CKR_OK) {
        object.handle = call->token_object->handle;
        rv = km_object_check_listed(&object, call->token_object);
        if (rv == CKR_OK)
            rv = p11->library.f->C_DestroyObject(object.session, object.handle);
        km_session_give(&p11->library, object.session, rv);
    }

    if (rv == CKR_OBJECT_HANDLE_INVALID)
        return km_p11_refuse(rv, "the object has changed or is gone; repeat the command", error);
    return km_p11_judge(p11, rv, "destroying an object", KM_BE_DENIED, error);
}
