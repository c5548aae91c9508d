/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts objects and servers to their wire form. Runs on the call's thread.
 */
#include "server/service/objects/reply.h"

#include "common/pkcs11/attr.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/policy/transparent.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/resolve.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/state/state_private.h"

#include <string.h>

char *km_call_who_of(struct km_call *call, const char *uri)
{
    struct km_identity identity;
    const char *text = km_identity_parse(uri, &identity) == KM_OK ? identity.who : uri;

    return km_call_copy(call, text, strlen(text));
}

enum km_flow km_reply_objects(struct km_call *call, size_t n)
{
    Kmw__ObjectsReply *reply = km_call_alloc(call, 1, sizeof(*reply));
    Kmw__Object **objects = km_call_alloc(call, n, sizeof(*objects));

    KM_CHECK_MEMORY(call, reply && objects);

    kmw__objects_reply__init(reply);
    reply->objects = objects;
    km_message_select(&call->out.base, &reply->base);
    return KM_FLOW_CONTINUE;
}

static void add_attribute(Kmw__Object *out, uint64_t type, ProtobufCBinaryData value)
{
    out->attrs[out->n_attrs]->type = type;
    out->attrs[out->n_attrs++]->value = value;
}

static enum km_flow add_object(struct km_call *call, const struct km_policy_object *object,
                               const Kmw__Template *secrets)
{
    const Kml__Metadata *metadata = object->metadata;
    size_t n_secrets = secrets ? secrets->n_attrs : 0;
    size_t n_attrs = metadata->n_attrs + n_secrets + 1 /* CKA_KEYMOOT_BACKEND */;

    Kmw__Object *out = km_call_alloc(call, 1, sizeof(*out));
    Kmw__Attr **list = km_call_alloc_messages(call, &kmw__attr__descriptor, n_attrs);
    uint8_t *series = km_call_copy(call, object->version.series, KM_ID_LEN);

    KM_CHECK_MEMORY(call, out && list && series);

    /* The module caches the object and compares its dates itself, and KMIP has no state that a key
     * can return from. */
    unsigned restrictions = km_call_restrictions(call, object) & ~KM_OUTSIDE_DATES;

    kmw__object__init(out);
    out->id = metadata->id;
    out->version = metadata->version;
    out->state = km_listed_state(restrictions);
    out->is_pre_active = (restrictions & KM_AWAITS_ACTIVATION) != 0;
    out->may_verify = km_use_is_allowed(restrictions, KM_USE_VERIFY);
    out->created_ms = metadata->created_ms;
    out->attrs = list;

    if (call->row->op != KMW__REQUEST__OP_OBJECT_FIND)
        KM_STEP(km_named_secret_get_custom_metadata(call, metadata, &out->custom_metadata));

    if (object->version.number > 0) {
        out->series = km_bytes(series, KM_ID_LEN);
        out->key_version = object->version.number;
    }

    /* Leave out the check value of a rotated key, which would describe only one version. */
    for (size_t i = 0; i < metadata->n_attrs; i++)
        if (metadata->attrs[i]->type != CKA_CHECK_VALUE || !km_transparent_is_rotated(object))
            add_attribute(out, metadata->attrs[i]->type, metadata->attrs[i]->value);

    for (size_t i = 0; i < n_secrets; i++)
        add_attribute(out, secrets->attrs[i]->type, secrets->attrs[i]->value);
    if (km_metadata_is_secret_or_private_key(metadata)) {
        add_attribute(out, CKA_KEYMOOT_BACKEND, km_text_bytes(metadata->backend));
        out->needs_hsm = strcmp(metadata->backend, "hsm") == 0;
    }

    call->out.objects->objects[call->out.objects->n_objects++] = out;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_reply_object(struct km_call *call, const struct km_policy_object *object,
                             const Kmw__Template *secrets)
{
    const struct km_version *version = &object->version;
    struct km_resolved_object current = {0};

    /* The handle of a transparently rotated key stands for the current version. */
    if (km_transparent_is_handle(object))
        KM_STEP(km_resolve_with_handle(call, object, version->current, &current));

    return add_object(call, current.stored ? &current.policy_object : object, secrets);
}

enum km_flow km_reply_session_object(struct km_call *call, const Kml__Metadata *metadata,
                                     const Kml__Object *record)
{
    const struct km_policy_object object = {.metadata = metadata};
    Kmw__ObjectsReply *reply = call->out.objects;

    KM_STEP(km_reply_object(call, &object, NULL));
    if (record->seal.len == 0)
        return KM_FLOW_CONTINUE;

    return km_session_object_encode(call, record, &reply->objects[reply->n_objects - 1]->sealed);
}

static enum km_flow reply_if_visible(struct km_call *call, const struct km_resolved_object *object)
{
    if (!km_call_may(call, KM_OPERATION_OBJECT_SEE, &object->policy_object))
        return km_call_rv(call, CKR_USER_NOT_LOGGED_IN,
                          "the change was made, but the login has ended" KM_REMEDY
                          "log in and find the object");

    if (object->stored)
        return km_reply_object(call, &object->policy_object, NULL);
    return km_reply_session_object(call, object->policy_object.metadata, &object->record);
}

enum km_flow km_reply_result(struct km_call *call, const Kml__Result *result)
{
    struct km_resolved_object session_half = {0}; /* the session half of a key pair */
    bool has_session_half = result->session_half.len > 0;

    if (has_session_half) {
        const Kml__Object *record = kml__object__unpack(
            &call->arena.allocator, result->session_half.len, result->session_half.data);

        KM_CHECK_MEMORY(call, record);
        KM_STEP(km_resolve_record(call, record, &session_half));
    }

    KM_STEP(km_reply_objects(call, result->n_ids + 1 /* the session half */));

    /* The public key comes first. */
    if (has_session_half && session_half.policy_object.metadata->class_ == CKO_PUBLIC_KEY)
        KM_STEP(reply_if_visible(call, &session_half));

    for (size_t i = 0; i < result->n_ids; i++) {
        struct km_resolved_object object = {0};

        if (result->ids[i].len == KM_ID_LEN)
            KM_STEP(km_resolve_id(call, result->ids[i].data, &object));
        if (object.stored)
            KM_STEP(reply_if_visible(call, &object));
    }

    if (has_session_half && session_half.policy_object.metadata->class_ == CKO_PRIVATE_KEY)
        KM_STEP(reply_if_visible(call, &session_half));
    return km_call_rv(call, CKR_OK, NULL);
}

enum km_flow km_reply_bytes(struct km_call *call, uint8_t *data, size_t len)
{
    Kmw__CryptoReply out = KMW__CRYPTO_REPLY__INIT;

    KM_CHECK_MEMORY(call, km_call_own(call, data, len));

    out.data = km_bytes(data, len);
    if (call->resolved.keys[KM_KEY_MAIN])
        out.key_version = call->resolved.keys[KM_KEY_MAIN]->policy_object.version.number;

    return km_call_reply(call, &out.base);
}

struct km_members *km_call_members(struct km_call *call)
{
    struct km_members *members = km_call_alloc(call, 1, sizeof(*members));

    if (members)
        km_replica_status(call->service->replica, &members->status, members->list,
                          KM_REPLICA_MEMBERS_MAX);
    return members;
}

void km_server_init(Kmw__Server *server, struct km_member *member)
{
    kmw__server__init(server);
    server->id = member->id;
    server->name = member->name;
    server->zone = member->zone;
    server->address = member->address;
}
