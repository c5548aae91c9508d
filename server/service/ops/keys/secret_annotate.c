/* SPDX-License-Identifier: Apache-2.0
 *
 * SecretAnnotate: sets the custom metadata of a secret. Vault's clients write them before the first
 * version, so they are a data object of their own, the annotation. Its id follows from the name, so
 * a secret has at most one. Runs on a thread that may block.
 */
#include "common/pkcs11/secret_object.h"
#include "common/wire/message.h"
#include "server/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/ops/operations.h"

/* What `prepare` passes to `execute`. Either object may be absent. */
struct annotate {
    struct km_resolved_object newest; /* version of the secret */
    struct km_resolved_object old;    /* annotation */
    bool is_change;
};

static enum km_flow parse_annotate(struct km_call *call)
{
    const Kmw__SecretAnnotate *in = call->in->secret_annotate;

    km_call_audit_text(call, "secret", in->name);
    if (in->custom_metadata.len > KM_CUSTOM_METADATA_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the custom metadata of a secret have at most 16 KiB");
    return KM_FLOW_CONTINUE;
}

static enum km_flow draft_annotation(struct km_call *call, const struct annotate *annotate)
{
    const Kmw__SecretAnnotate *in = call->in->secret_annotate;
    uint8_t id[KM_ID_LEN];

    KM_STEP(km_draft_for_secret(call, in->name));

    Kml__Metadata *draft = call->prepared.drafts[0];

    km_named_secret_annotation_id(call, km_text_bytes(in->name), id);
    if (km_metadata_set_id(draft, id) ||
        km_metadata_put(draft, CKA_KEYMOOT_CUSTOM_METADATA, in->custom_metadata.data,
                        in->custom_metadata.len))
        return km_call_no_memory(call);

    /* The secret keeps its class even if the policy now gives its name to another. */
    if (annotate->newest.stored)
        KM_CHECK_MEMORY(call, !km_class_inherit(annotate->newest.policy_object.metadata, draft));
    if (annotate->old.stored)
        draft->version = annotate->old.stored->version + 1;
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_annotate(struct km_call *call)
{
    const Kmw__SecretAnnotate *in = call->in->secret_annotate;
    struct annotate *annotate = call->prepared.extra = km_call_alloc(call, 1, sizeof(*annotate));
    struct km_named_secret secret;

    KM_CHECK_MEMORY(call, annotate);

    KM_STEP(km_call_sync(call));
    KM_STEP(km_named_secret_lookup(call, in->name, &secret));
    KM_STEP(km_resolve_version(call, secret.id, secret.last_existing, &annotate->newest));
    KM_STEP(km_named_secret_resolve_annotation(call, km_text_bytes(in->name), &annotate->old));
    KM_STEP(draft_annotation(call, annotate));

    ProtobufCBinaryData old = {0};
    if (annotate->old.stored)
        old = *km_metadata_value(annotate->old.policy_object.metadata, CKA_KEYMOOT_CUSTOM_METADATA);

    annotate->is_change = !in->only_authorizes && !km_bytes_equal(old, in->custom_metadata);
    return KM_FLOW_CONTINUE;
}

static void effects_of_annotate(struct km_call *call, struct km_effects *effects)
{
    const struct annotate *annotate = call->prepared.extra;

    km_effects_add(effects, (struct km_effect){.action = KM_ACTION_MODIFY,
                                               .metadata = call->prepared.drafts[0]});
    if (annotate->is_change && !annotate->old.stored)
        km_effects_add_drafts(effects);
}

static enum km_flow execute_annotate(struct km_call *call)
{
    const struct annotate *annotate = call->prepared.extra;
    Kml__Object record = KML__OBJECT__INIT;
    Kml__ObjectReplace replacement = KML__OBJECT_REPLACE__INIT;

    if (!annotate->is_change)
        return km_call_done(call);
    if (annotate->newest.policy_object.stored_status.state == KML__KEY_STATUS__STATE__SUSPENDED)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the secret is suspended; ask an officer about resuming it");
    if (annotate->old.policy_object.erase_ms != 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the secret is scheduled for destruction; `keymoot secret destroy "
                          "--cancel` restores it");

    KM_STEP(km_call_encode(call, &call->prepared.drafts[0]->base, &record.metadata));
    if (!annotate->old.stored)
        return km_drafts_publish(call, &record);

    replacement.object = &record;
    replacement.expect_version = annotate->old.stored->version;
    return km_change_commit(call, &replacement.base);
}

KM_DEFINE_OP(km_op_secret_annotate, effects_of_annotate, .parse = parse_annotate,
             .prepare = prepare_annotate, .execute = execute_annotate);
