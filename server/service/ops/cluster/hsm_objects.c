/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists the objects in this server's HSM, removes orphans, and adopts objects into tokens. Runs on
 * a thread that may block.
 *
 * A missing record does not prove that a native key is unwanted: the record may be in a newer
 * backup, or still on its way to the log. A key is therefore destroyed only if this history created
 * it, and only after the log has committed to refusing its record. The minimum age keeps key
 * generations in progress undisturbed, but safety does not depend on it, nor on any clock.
 *
 * An adopted certificate or public key is copied. A private or secret key gets a record that says
 * how to find and recognize it in any HSM. The request names only the object: all attributes come
 * from the HSM.
 */
#include "common/client/client.h"
#include "common/util/array.h"
#include "common/util/hex.h"
#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/ops/operations.h"
#include "server/store/store_trash.h"

#include <stdlib.h>
#include <string.h>

#define AUDITED_NAME_SIZE 129

/* Classifies a listed object. A native key younger than `min_age_s` seconds is not an orphan. */
static Kmw__HsmObject__Kind kind_of(struct km_service *service, const Kmw__HsmObject *object,
                                    uint32_t min_age_s)
{
    Kml__CreationMark now = km_hsm_current_mark(service);
    Kml__CreationMark mark;
    enum km_creator creator = km_creator_of(service->conf.cluster, object, &mark);

    if (creator == KM_CREATOR_RESERVED)
        return KMW__HSM_OBJECT__KIND__RESERVED;
    if (creator == KM_CREATOR_TRANSPORT)
        return KMW__HSM_OBJECT__KIND__TRANSPORT;
    if (object->id.len == KM_ID_LEN && object->class_ != CKO_CERTIFICATE &&
        km_store_has_record(service->store, object->id.data))
        return KMW__HSM_OBJECT__KIND__RECORDED;
    if (creator == KM_CREATOR_FOREIGN)
        return KMW__HSM_OBJECT__KIND__FOREIGN;

    if (mark.history == 0 || mark.history != now.history)
        return KMW__HSM_OBJECT__KIND__OTHER_HISTORY;

    bool is_ahead_of_store = mark.index > now.index;
    bool is_too_young = min_age_s > 0 && mark.time_s + min_age_s > now.time_s;
    if (is_ahead_of_store || is_too_young)
        return KMW__HSM_OBJECT__KIND__RECENT;

    return KMW__HSM_OBJECT__KIND__ORPHAN;
}

/* Checks that the request names an object, and adds its names to the audit records. Errors:
 * CKR_ARGUMENTS_BAD. */
static enum km_flow name_hsm_object(struct km_call *call, const Kmw__HsmObject *object)
{
    if (!object)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the request names no HSM object");

    char *id = km_call_alloc(call, AUDITED_NAME_SIZE, 1);
    char *label = km_call_alloc(call, AUDITED_NAME_SIZE, 1);
    KM_CHECK_MEMORY(call, id && label);

    if (object->cka_label.len > 0)
        snprintf(label, AUDITED_NAME_SIZE, "%.*s", (int)object->cka_label.len,
                 (const char *)object->cka_label.data);
    km_call_audit_text(call, "hsm_id",
                       km_hex_encode(object->id.data, object->id.len, id, AUDITED_NAME_SIZE));
    km_call_audit_text(call, "hsm_label", label);
    return KM_FLOW_CONTINUE;
}

/* Checks that this server has an HSM. Errors: CKR_FUNCTION_FAILED. */
static enum km_flow require_hsm(struct km_call *call)
{
    if (km_router_hsm(call->service->backend))
        return KM_FLOW_CONTINUE;
    if (call->service->conf.is_hsm_for_master_key)
        return km_call_rv(call, CKR_FUNCTION_FAILED,
                          "this server's HSM only encrypts the master key" KM_REMEDY
                          "change `mode` in [hsm] (docs/reference/hsm.md)");
    return km_call_rv(call, CKR_FUNCTION_FAILED,
                      "this server has no HSM" KM_REMEDY
                      "restart it with an [hsm] section (docs/reference/hsm.md)");
}

/* As km_call_backend, for a request that only this server can answer: the verdict is BUSY
 * instead of RETRY_OTHER. */
static enum km_flow local_hsm_result(struct km_call *call, enum km_backend_result result,
                                     struct km_error *error)
{
    if (result == KM_BE_UNAVAILABLE || result == KM_BE_RETRY_OTHER)
        return km_call_busy(call, KM_ERROR_TEXT(error));

    error->rv = CKR_FUNCTION_FAILED;
    return km_call_backend(call, result, error);
}

/* Sends a request to this server's HSM. The outputs are as in km_backend_call. */
static enum km_flow call_hsm(struct km_call *call, const Kmh__Request *request,
                             Kml__Object *ret_objects, ProtobufCBinaryData *ret_data)
{
    struct km_backend *hsm = km_router_hsm(call->service->backend);
    struct km_error error = {0};
    enum km_backend_result result = km_backend_call(hsm, request, ret_objects, ret_data, &error);

    return local_hsm_result(call, result, &error);
}

/* As call_hsm, if the data of the reply is a packed message of `type`. `ret` points to a pointer to
 * such a message, which the call owns. */
static enum km_flow query_hsm(struct km_call *call, const Kmh__Request *request,
                              const ProtobufCMessageDescriptor *type, void *ret)
{
    void **message = ret;
    ProtobufCBinaryData packed = {0, NULL};

    KM_STEP(call_hsm(call, request, NULL, &packed));
    *message = protobuf_c_message_unpack(type, &call->arena.allocator, packed.len, packed.data);
    free(packed.data);
    return *message ? KM_FLOW_CONTINUE : km_call_backend(call, KM_BE_NO_MEMORY, NULL);
}

/* --- list --- */

static enum km_flow execute_list(struct km_call *call)
{
    const Kmw__HsmList *in = call->in->hsm_list;
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__LIST, NULL, NULL, NULL);
    Kmw__HsmObject cursor = KMW__HSM_OBJECT__INIT;
    Kmw__HsmListReply *page = NULL;

    cursor.handle = in->after;
    request.token_object = &cursor;

    KM_STEP(require_hsm(call));
    KM_STEP(query_hsm(call, &request, &kmw__hsm_list_reply__descriptor, &page));

    for (size_t i = 0; i < page->n_objects; i++)
        page->objects[i]->kind = kind_of(call->service, page->objects[i], in->min_age_s);

    return km_call_reply(call, &page->base);
}

KM_DEFINE_OP(km_op_hsm_list, km_effects_of_operation, .execute = execute_list);

/* --- remove --- */

static enum km_flow parse_remove(struct km_call *call)
{
    return name_hsm_object(call, call->in->hsm_remove->object);
}

static enum km_flow require_orphan(struct km_call *call)
{
    const Kmw__HsmRemove *in = call->in->hsm_remove;

    KM_STEP(km_call_sync(call));
    if (kind_of(call->service, in->object, in->min_age_s) == KMW__HSM_OBJECT__KIND__ORPHAN)
        return KM_FLOW_CONTINUE;

    return km_call_rv(call, CKR_ACTION_PROHIBITED, "the object is not an orphan");
}

/* On KM_FLOW_CONTINUE, the key has no record and can never get one. */
static enum km_flow prove_orphan(struct km_call *call, const Kml__CreationMark *mark)
{
    Kml__CreationFence fence = KML__CREATION_FENCE__INIT;

    KM_STEP(require_orphan(call));

    fence.index = mark->index;
    KM_STEP(km_change_require(call, &fence.base));

    return require_orphan(call); /* the record may have been committed before the fence */
}

static enum km_flow execute_remove(struct km_call *call)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__REMOVE, NULL, NULL, NULL);
    Kmw__HsmObject *object = call->in->hsm_remove->object;
    Kml__CreationMark mark;

    KM_STEP(require_hsm(call));
    if (km_creator_of(call->service->conf.cluster, object, &mark) == KM_CREATOR_TRANSPORT)
        KM_STEP(km_call_audit_proposal(call, NULL));
    else
        KM_STEP(prove_orphan(call, &mark));

    request.token_object = object;
    KM_STEP(call_hsm(call, &request, NULL, NULL));
    call->outcome.is_committed = true;
    return km_call_done(call);
}

KM_DEFINE_OP(km_op_hsm_remove, km_effects_of_operation, .parse = parse_remove,
             .execute = execute_remove);

/* --- adopt --- */

/* These override the HSM's attributes: an adopted key never leaves its HSM and needs a login. */
static const struct {
    CK_ATTRIBUTE_TYPE type;
    uint8_t value;
    bool is_for_all; /* also for certificates and public keys */
} fixed[] = {
    {CKA_TOKEN, true, true},         {CKA_PRIVATE, true, false},   {CKA_SENSITIVE, true, false},
    {CKA_EXTRACTABLE, false, false}, {CKA_COPYABLE, false, false},
};

static enum km_flow parse_adopt(struct km_call *call)
{
    return name_hsm_object(call, call->in->hsm_adopt->object);
}

/* --- adopt: drafting --- */

static bool has_adopted_record(struct km_call *call, const uint8_t id[KM_ID_LEN])
{
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *stored = km_store_object(call->service->store, id);
    if (!stored)
        return false;

    Kml__Object record = km_object_record(stored);
    return km_hsm_is_adopted(&record);
}

static enum km_flow check_kind(struct km_call *call, Kmw__HsmObject__Kind kind)
{
    switch (kind) {
    case KMW__HSM_OBJECT__KIND__FOREIGN:
    case KMW__HSM_OBJECT__KIND__OTHER_HISTORY:
        return KM_FLOW_CONTINUE;

    case KMW__HSM_OBJECT__KIND__RECORDED:
        if (has_adopted_record(call, call->in->hsm_adopt->object->id.data))
            return KM_FLOW_CONTINUE;
        if (!km_service_has_object(call->service, call->in->hsm_adopt->object->id.data))
            return km_call_rv(
                call, CKR_ACTION_PROHIBITED,
                "it is a native key that was destroyed and is not erased yet" KM_REMEDY
                "see `keymoot key list --destroyed`");

        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "it is a native key that already belongs to a token");

    case KMW__HSM_OBJECT__KIND__RECENT:
    case KMW__HSM_OBJECT__KIND__ORPHAN:
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "it is a native key that was destroyed, or is being created");

    default:
        return km_call_rv(
            call, CKR_ACTION_PROHIBITED,
            "its name marks it as a key set key, a transport key, or another cluster's key");
    }
}

/* Adds an attribute unless the template has it. */
static void add_attribute(Kmw__Template *template, uint64_t type, ProtobufCBinaryData value)
{
    if (km_attr_find(template->attrs, template->n_attrs, type))
        return;

    template->attrs[template->n_attrs]->type = type;
    template->attrs[template->n_attrs++]->value = value;
}

/* The description comes from the vendor library's process, so it is checked like a client's
 * template. */
static enum km_flow draft_described(struct km_call *call, const Kml__Metadata *described,
                                    CK_OBJECT_CLASS class)
{
    bool has_secret = class == CKO_PRIVATE_KEY || class == CKO_SECRET_KEY;
    static const char malformed[] = "the HSM's description of the object is malformed";

    if (!described || described->n_attrs > KM_ATTRS_MAX)
        return km_call_rv(call, CKR_FUNCTION_FAILED, malformed);

    Kmw__Template *template = km_call_alloc(call, 1, sizeof(*template));
    Kmw__Attr **list =
        km_call_alloc_messages(call, &kmw__attr__descriptor, described->n_attrs + KM_COUNT(fixed));

    KM_CHECK_MEMORY(call, template && list);

    kmw__template__init(template);
    template->attrs = list;

    for (size_t i = 0; i < KM_COUNT(fixed); i++)
        if (has_secret || fixed[i].is_for_all)
            add_attribute(template, fixed[i].type, km_bytes(&fixed[i].value, 1));

    for (size_t i = 0; i < described->n_attrs; i++)
        add_attribute(template, described->attrs[i]->type, described->attrs[i]->value);

    KM_STEP(km_draft_new(call, template, has_secret ? KM_PHASE_ADOPT : KM_PHASE_CREATE, class));
    if (call->prepared.drafts[call->prepared.n_drafts - 1]->class_ != class ||
        call->prepared.n_secrets > 0)
        return km_call_rv(call, CKR_FUNCTION_FAILED, malformed);

    return KM_FLOW_CONTINUE;
}

/* The drafts depend on a use of the key, so they come after authorization and need a second
 * decision. */
static enum km_flow authorize_drafts(struct km_call *call)
{
    struct km_policy_request request = {.operation = call->parsed.operation,
                                        .drafts = call->prepared.drafts,
                                        .n_drafts = call->prepared.n_drafts};
    struct km_decision decision = km_call_decide(call, &request);

    return decision.rv == CKR_OK ? KM_FLOW_CONTINUE : km_call_deny(call, &decision);
}

/* Drafts the object, followed by the public key of a private key. */
static enum km_flow draft_objects(struct km_call *call, ProtobufCBinaryData *ret_locator)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__DESCRIBE, NULL, NULL, NULL);
    const Kmw__HsmAdopt *in = call->in->hsm_adopt;
    Kmh__Description *description = NULL;

    KM_STEP(require_hsm(call));
    KM_STEP(km_call_sync(call));

    Kmw__HsmObject__Kind kind = kind_of(call->service, in->object, 0 /* min_age_s */);
    KM_STEP(check_kind(call, kind));

    request.token_object = in->object;
    request.data = in->public_key;
    KM_STEP(query_hsm(call, &request, &kmh__description__descriptor, &description));
    KM_STEP(draft_described(call, description->object, in->object->class_));
    if (in->object->class_ == CKO_PRIVATE_KEY) {
        KM_STEP(draft_described(call, description->public_key, CKO_PUBLIC_KEY));
        KM_CHECK_MEMORY(call, !km_class_pair(call->prepared.drafts[1], call->prepared.drafts[0]));
    }

    /* A recovered native key gets its former object id back, by which `hsm orphans` recognizes
     * it. */
    if (kind != KMW__HSM_OBJECT__KIND__FOREIGN &&
        km_metadata_set_id(call->prepared.drafts[0], in->object->id.data) != KM_OK)
        return km_call_no_memory(call);

    return description->locator ? km_call_encode(call, &description->locator->base, ret_locator)
                                : KM_FLOW_CONTINUE;
}

/* --- adopt: duplicates --- */

/* True if the token has an object that agrees with `metadata` in class and in both attributes. */
static bool token_has(struct km_call *call, const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE first,
                      CK_ATTRIBUTE_TYPE second)
{
    const CK_ATTRIBUTE_TYPE types[] = {CKA_CLASS, first, second};
    KM_CLEANUP(km_object_unrefp) const struct km_object *found = NULL;
    Kml__Attr *template[KM_COUNT(types)];
    size_t n = 0;
    bool has_more;

    for (size_t i = 0; i < KM_COUNT(types); i++)
        if (km_metadata_find(metadata, types[i]))
            template[n++] = (Kml__Attr *)km_metadata_find(metadata, types[i]);

    return km_store_find(call->service->store, call->resolved.token.id, template, n,
                         true /* with_private */, NULL, &found, 1, &has_more) > 0;
}

/* If the token has adopted the key before, replaces `record` by the stored one. */
static enum km_flow check_claim(struct km_call *call, Kml__Object *record, Kmw__HsmAdoptReply *out)
{
    struct km_key_location location;

    if (!km_store_locate_key(call->service->store,
                             km_state_name_of(km_fingerprint_from(out->fingerprint), NULL),
                             &location))
        return KM_FLOW_CONTINUE;

    if (location.is_revoked || memcmp(location.token.id, call->resolved.token.id, KM_ID_LEN) != 0 ||
        !has_adopted_record(call, location.id))
        return km_call_rv(call, CKR_ACTION_PROHIBITED, "the key %s token '%s'",
                          location.is_revoked ? "is suspended or revoked in" : "already belongs to",
                          location.token.label);

    const struct km_object *stored = km_store_object(call->service->store, location.id);
    if (!stored)
        return KM_FLOW_CONTINUE;
    KM_CHECK_MEMORY(call, km_call_own_object(call, stored));

    *record = km_object_record(stored);
    out->was_present = true;
    return KM_FLOW_CONTINUE;
}

/* --- adopt: the record --- */

static enum km_flow make_key_record(struct km_call *call, const ProtobufCBinaryData *locator,
                                    Kml__Object *records, Kmw__HsmAdoptReply *out)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__ADOPT, NULL, NULL, NULL);
    struct km_fingerprint *fingerprint = km_call_alloc(call, 1, sizeof(*fingerprint));

    KM_CHECK_MEMORY(call, fingerprint);

    request.metadata = call->prepared.drafts[0];
    request.data = *locator;
    KM_STEP(call_hsm(call, &request, &records[0], NULL));
    KM_STEP(km_call_take_records(call, KM_BE_OK, records, NULL));

    *fingerprint = km_fingerprint_of(call->prepared.drafts[0]->class_, records[0].metadata.data,
                                     records[0].metadata.len);
    if (fingerprint->len == 0)
        return km_call_rv(call, CKR_FUNCTION_FAILED,
                          "the HSM gave no fingerprint for the key, so it cannot be adopted");

    out->fingerprint = km_bytes(fingerprint->data, fingerprint->len);
    return km_call_audit_hex(call, "fingerprint", out->fingerprint);
}

/* Finds the servers whose HSMs can use the record. */
static enum km_flow find_holders(struct km_call *call, const Kml__Object *record,
                                 Kmw__HsmAdoptReply *out)
{
    struct km_error error = {0};
    struct km_service *service = call->service;
    struct km_members *members = km_call_members(call);

    out->holders = km_call_alloc(call, KM_SERVERS_MAX, sizeof(*out->holders));
    out->unknown = km_call_alloc(call, KM_SERVERS_MAX, sizeof(*out->unknown));
    KM_CHECK_MEMORY(call, members && out->holders && out->unknown);

    enum km_backend_result own = km_hsm_check_key(km_router_hsm(service->backend), record, &error);
    if (!out->was_present || own != KM_BE_RETRY_OTHER) /* an earlier adoption may be elsewhere */
        KM_STEP(local_hsm_result(call, own, &error));

    for (size_t i = 0; i < members->status.n_members; i++) {
        struct km_member *member = &members->list[i];
        enum km_holding holding = km_hsm_holding(call, member, record);

        if (holding == KM_HOLDING_YES)
            out->holders[out->n_holders++] = member->name;
        else if (holding == KM_HOLDING_UNKNOWN)
            out->unknown[out->n_unknown++] = member->name;
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow commit(struct km_call *call, Kml__Object *records)
{
    Kml__Object *objects[] = {&records[0], &records[1]};
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;

    /* The public key may be left from an earlier adoption. */
    if (call->prepared.n_drafts == 2 &&
        token_has(call, call->prepared.drafts[1], CKA_PUBLIC_KEY_INFO, CKA_ID))
        call->prepared.n_drafts = 1;

    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        if (!km_metadata_is_secret_or_private_key(call->prepared.drafts[i]))
            KM_STEP(km_call_encode(call, &call->prepared.drafts[i]->base, &records[i].metadata));

    body.objects = objects;
    body.n_objects = call->prepared.n_drafts;
    body.is_adoption = true;
    body.needs_unused_label =
        km_class_requires_unique(call->policy, &call->resolved.token, call->prepared.drafts[0]);
    body.needs_unused_id = km_class_needs_unused_id(call->policy, &call->resolved.token, NULL,
                                                    call->prepared.drafts[0]);

    if (km_call_is_dry_run(call)) {
        const Kml__Command trial = km_command_of(&body.base);

        return km_call_try(call, &trial, &(struct km_trial){0});
    }

    return km_change_attempt(call, &body.base);
}

static enum km_flow execute_adopt(struct km_call *call)
{
    Kml__Object records[] = {KML__OBJECT__INIT, KML__OBJECT__INIT};
    const Kmw__HsmAdopt *in = call->in->hsm_adopt;
    ProtobufCBinaryData locator = {0, NULL};

    KM_STEP(draft_objects(call, &locator));

    const Kml__Metadata *metadata = call->prepared.drafts[0];

    Kmw__HsmAdoptReply out = KMW__HSM_ADOPT_REPLY__INIT;

    if (km_metadata_is_secret_or_private_key(metadata)) {
        KM_STEP(make_key_record(call, &locator, records, &out));
        KM_STEP(check_claim(call, &records[0], &out));
        KM_STEP(find_holders(call, &records[0], &out));
    } else {
        out.was_present = token_has(call, metadata, CKA_VALUE, CKA_ID);
    }

    /* Requirements that were added after an adoption do not keep it from being repeated. */
    if (out.was_present) {
        km_call_audit_number(call, "was_present", 1);
        return km_call_reply(call, &out.base);
    }

    KM_STEP(authorize_drafts(call));
    if (in->object->cka_label.len > 0)
        out.shares_label = token_has(call, metadata, CKA_LABEL, CKA_TOKEN);

    out.state =
        (Kmw__KeyState)km_store_absent_status(call->service->store, metadata->id.data).state;
    KM_STEP(commit(call, records));

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_hsm_adopt, km_effects_of_operation, .parse = parse_adopt,
             .execute = execute_adopt);
