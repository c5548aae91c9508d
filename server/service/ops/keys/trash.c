/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists the destroyed objects that can still be brought back, and erases them early. key_restore.c
 * brings them back. Their token may no longer exist, so the policy is asked about a token with the
 * label that it had. Runs on a thread that may block.
 */
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/policy/algorithm.h"
#include "server/policy/key_class.h"
#include "server/service/ops/operations.h"
#include "server/store/store_trash.h"

#include <string.h>
#include <sys/param.h>

#define PAGE_OBJECTS 256
#define PAGE_VISITS 8192 /* including those of other tokens */
#define NAME_LEN_MAX 256 /* a longer label or CKA_ID is cut off */

static struct km_token former_token(const uint8_t id[KM_ID_LEN], const char *label)
{
    struct km_token token = {0};

    memcpy(token.id, id, KM_ID_LEN);
    snprintf(token.label, sizeof(token.label), "%s", label);
    return token;
}

/* --- list --- */

static ProtobufCBinaryData copy_bytes(struct km_call *call, ProtobufCBinaryData value)
{
    size_t len = MIN(value.len, NAME_LEN_MAX);

    return km_bytes(km_call_copy(call, len > 0 ? value.data : (const void *)"", len), len);
}

static ProtobufCBinaryData copy_attr(struct km_call *call, const Kml__Metadata *metadata,
                                     CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = km_metadata_value(metadata, type);

    return copy_bytes(call, value ? *value : (ProtobufCBinaryData){0});
}

/* `entry` must live as long as the call. */
static enum km_flow describe_object(struct km_call *call, const struct km_object *object,
                                    const Kml__Metadata *metadata, const Kml__TrashEntry *entry,
                                    Kmw__KeyInfo *info)
{
    const Kml__VersionPlace *place = entry->description->place;
    struct km_fingerprint fingerprint = object->fingerprint;

    if (object->class == CKO_CERTIFICATE)
        fingerprint = km_fingerprint_of(CKO_PUBLIC_KEY, object->metadata, object->metadata_len);

    kmw__key_info__init(info);
    info->id = copy_bytes(call, metadata->id);
    info->fingerprint = copy_bytes(call, km_bytes(fingerprint.data, fingerprint.len));
    info->label = copy_attr(call, metadata, CKA_LABEL);
    info->cka_id = copy_attr(call, metadata, CKA_ID);
    info->creator = km_call_who_of(call, metadata->owner);
    KM_CHECK_MEMORY(call, info->id.data && info->fingerprint.data && info->label.data &&
                              info->cka_id.data && info->creator);

    info->class_ = object->class;
    info->key_type = object->key_type;
    info->algorithm = (char *)km_algorithm_name_of(metadata);
    info->state = KMW__KEY_STATE__KEY_DESTROYED;
    info->series = place->series;
    info->key_version = place->number;
    info->is_current = place->number == place->current;
    info->created_ms = metadata->created_ms;
    info->last_use_ms = entry->last_use_ms;
    info->erase_ms = entry->erase_ms;
    return KM_FLOW_CONTINUE;
}

/* Appends `trashed` to `out` if the caller may inspect it, and then takes its entry. */
static enum km_flow list_object(struct km_call *call, struct km_trashed *trashed,
                                Kmw__TrashListReply *out)
{
    const struct km_object *object = trashed->object;
    const Kml__TrashEntry *entry = trashed->entry;
    const struct km_token token = former_token(object->token, entry->description->token);
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);

    KM_CHECK_MEMORY(call, metadata);

    const struct km_policy_object facts = {.metadata = metadata};
    struct km_policy_request request = {
        .operation = KM_OPERATION_KEY_INSPECT, .token = &token, .key = &facts};
    if (km_call_decide(call, &request).rv != CKR_OK)
        return KM_FLOW_CONTINUE;

    Kmw__TrashObject *listed = out->objects[out->n_objects++];

    listed->object = km_call_alloc(call, 1, sizeof(*listed->object));
    KM_CHECK_MEMORY(call,
                    listed->object && km_call_own_message(call, &KM_TAKE(trashed->entry)->base));

    listed->token = entry->description->token;
    listed->destroyed_ms = entry->description->time_ms;
    listed->destroyer = entry->destroyer;
    listed->is_with_token = entry->is_with_token;
    listed->is_of_secret = km_metadata_belongs_to_secret(metadata);
    listed->size = object->metadata_len + object->seal_len;
    return describe_object(call, object, metadata, entry, listed->object);
}

static enum km_flow execute_list(struct km_call *call)
{
    const Kmw__TrashList *in = call->in->trash_list;
    Kmw__TrashListReply out = KMW__TRASH_LIST_REPLY__INIT;
    uint8_t *last = km_call_alloc(call, KM_ID_LEN, 1);
    const uint8_t *after = in->after.len > 0 ? in->after.data : NULL;

    if (in->after.len != 0 && in->after.len != KM_ID_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "`after` is not the id of an object");
    if (in->token[0] != '\0' && km_store_is_clearing_token(call->service->store, in->token))
        return km_call_busy(call, "the token's former objects are still being removed");

    out.objects = km_call_alloc_messages(call, &kmw__trash_object__descriptor, PAGE_OBJECTS);
    KM_CHECK_MEMORY(call, last && out.objects);

    for (size_t i = 0; i < PAGE_VISITS && out.n_objects < PAGE_OBJECTS; i++) {
        KM_CLEANUP(km_trashed_fini) struct km_trashed next = {0};

        if (!km_store_next_trashed(call->service->store, after, &next))
            return km_call_reply(call, &out.base);

        after = memcpy(last, next.object->id, KM_ID_LEN);
        if (in->token[0] == '\0' || strcmp(in->token, next.entry->description->token) == 0)
            KM_STEP(list_object(call, &next, &out));
    }

    out.next = km_bytes(last, KM_ID_LEN);
    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_trash_list, km_effects_of_operation, .execute = execute_list);

/* --- erase --- */

/* What `prepare` passes to `execute`. */
struct erasure {
    struct km_resolved_object *objects; /* those of the request that are in the trash */
    ProtobufCBinaryData *ids;
    size_t n;
};

static enum km_flow parse_erase(struct km_call *call)
{
    const Kmw__TrashErase *in = call->in->trash_erase;

    if (in->n_ids == 0 || in->n_ids > KM_TRASH_ERASE_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a request erases 1 to 1024 objects");
    if (strlen(in->token) >= sizeof(call->resolved.token.label))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a token's label has at most 32 bytes");

    for (size_t i = 0; i < in->n_ids; i++)
        if (in->ids[i].len != KM_ID_LEN)
            return km_call_rv(call, CKR_ARGUMENTS_BAD, "the id of an object has 16 bytes");
    return KM_FLOW_CONTINUE;
}

static enum km_flow select_object(struct km_call *call, ProtobufCBinaryData id,
                                  struct erasure *erasure)
{
    KM_CLEANUP(km_trashed_fini) struct km_trashed trashed = {0};

    if (!km_store_trashed(call->service->store, id.data, &trashed) ||
        strcmp(trashed.entry->description->token, call->resolved.token.label) != 0)
        return KM_FLOW_CONTINUE;

    memcpy(call->resolved.token.id, trashed.object->token, KM_ID_LEN);
    erasure->ids[erasure->n] = id;
    return km_resolve_stored(call, KM_TAKE(trashed.object), &erasure->objects[erasure->n++]);
}

static enum km_flow prepare_erase(struct km_call *call)
{
    const Kmw__TrashErase *in = call->in->trash_erase;
    struct erasure *erasure = km_call_alloc(call, 1, sizeof(*erasure));

    KM_CHECK_MEMORY(call, erasure);
    erasure->objects = km_call_alloc(call, in->n_ids, sizeof(*erasure->objects));
    erasure->ids = km_call_alloc(call, in->n_ids, sizeof(*erasure->ids));
    KM_CHECK_MEMORY(call, erasure->objects && erasure->ids);

    KM_STEP(km_call_sync(call));
    call->prepared.extra = erasure;
    call->resolved.token = former_token((const uint8_t[KM_ID_LEN]){0}, in->token);
    call->resolved.has_token = true;
    call->resolved.is_former_token = true;

    for (size_t i = 0; i < in->n_ids; i++)
        KM_STEP(select_object(call, in->ids[i], erasure));

    km_call_audit_number(call, "erased_objects", erasure->n);
    return KM_FLOW_CONTINUE;
}

/* Erasing makes a destruction final, so it needs the rights and the approvals of one. */
static void effects_of_erase(struct km_call *call, struct km_effects *effects)
{
    const struct erasure *erasure = call->prepared.extra;

    if (erasure->n == 0)
        km_effects_add_step(effects, false /* makes_change */);

    for (size_t i = 0; i < erasure->n; i++)
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_DESTROY,
                                                   .object = &erasure->objects[i].policy_object});
}

/* The class may have got its waiting period after the object was destroyed. */
static enum km_flow check_erase(struct km_call *call)
{
    const struct erasure *erasure = call->prepared.extra;
    char name[KM_SUBJECT_NAME_SIZE];

    for (size_t i = 0; i < erasure->n; i++) {
        const Kml__Metadata *metadata = erasure->objects[i].policy_object.metadata;

        if (km_class_destruction_wait_ms(call->policy, &call->resolved.token, metadata) > 0) {
            km_error_set(&call->error,
                         "the class of %s has a waiting period, which nobody can shorten" KM_REMEDY
                         "see `keymoot key list --destroyed` for the time of its erasure",
                         km_subject_object_name(metadata, name));
            return km_call_error(call, CKR_ACTION_PROHIBITED, &call->error);
        }
    }

    return KM_FLOW_CONTINUE;
}

static void describe_erase(struct km_subject *subject)
{
    const struct erasure *erasure = subject->call->prepared.extra;

    km_subject_allow_repetition(subject);
    km_subject_say(subject, "erase destroyed objects of token '%s' now, which cannot be undone",
                   subject->call->resolved.token.label);

    subject->is_commenting = true; /* the digest covers the request's ids */
    for (size_t i = 0; i < erasure->n; i++)
        km_subject_list_object(subject, erasure->objects[i].stored, false /* must_show */);
    km_subject_end_list(subject, "objects");
}

static enum km_flow execute_erase(struct km_call *call)
{
    const struct erasure *erasure = call->prepared.extra;
    Kml__TrashErase body = KML__TRASH_ERASE__INIT;

    if (erasure->n == 0)
        return km_call_done(call);

    body.ids = erasure->ids;
    body.n_ids = erasure->n;
    body.is_early = true;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_trash_erase, effects_of_erase, .parse = parse_erase, .prepare = prepare_erase,
             .check = check_erase, .describe = describe_erase, .execute = execute_erase);
