/* SPDX-License-Identifier: Apache-2.0
 *
 * C_DeriveKey (PKCS#11 v3.2 5.18.6). Runs on a thread that may block.
 */
#include "server/policy/lineage.h"
#include "server/policy/separation.h"
#include "server/service/ops/operations.h"

static enum km_flow parse_derive(struct km_call *call)
{
    const Kmw__KeyDerive *in = call->in->key_derive;

    call->parsed.param = in->mechanism;
    km_call_name_key(call, KM_KEY_MAIN, in->base_key, CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_derive(struct km_call *call)
{
    const Kmw__KeyDerive *in = call->in->key_derive;
    bool derives_several =
        call->parsed.mech->param == KM_MP_SP800 || call->parsed.mech->param == KM_MP_SP800_FEEDBACK;
    CK_OBJECT_CLASS class = call->parsed.mech->type == CKM_HKDF_DATA ? CKO_DATA : CKO_SECRET_KEY;

    if (in->n_templates == 0 || in->n_templates > (derives_several ? KM_DRAFTS_MAX : 1))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a derivation takes one template, or up to 16 with SP 800-108");

    for (size_t i = 0; i < in->n_templates; i++) {
        KM_STEP(km_draft_from_keys(call, in->templates[i], CKA_DERIVE_TEMPLATE, KM_PHASE_DERIVE,
                                   class));
        if (call->prepared.drafts[i]->is_session != call->prepared.drafts[0]->is_session)
            return km_call_rv(call, CKR_TEMPLATE_INCONSISTENT,
                              "all derived keys must have the same CKA_TOKEN");
    }

    return KM_FLOW_CONTINUE;
}

/* No later request with a derived session key needs approval, so all that it allows counts now. */
static bool makes_readable_session_key(const struct km_call *call)
{
    for (size_t i = 0; i < call->prepared.n_drafts; i++) {
        const Kml__Metadata *result = call->prepared.drafts[i];

        if (result->is_session && (km_metadata_bool(result, CKA_EXTRACTABLE, true) ||
                                   km_metadata_bool(result, CKA_DERIVE, false)))
            return true;
    }

    return false;
}

/* Adds an export of `base` if the caller could learn that key, or the keys derived from it. */
static void add_export(const struct km_call *call, struct km_effects *effects,
                       const struct km_policy_object *base)
{
    bool reveals_base = km_lineage_reveals_base(call->parsed.mech, effects->request->key->metadata);
    bool is_secret_key = base->metadata->class_ == CKO_SECRET_KEY;
    const struct km_effect effect = {
        .action = KM_ACTION_EXPORT,
        .object = base,
        .is_implied = !reveals_base,

        /* Protocols read an ECDH secret for each connection. */
        .is_routine = !is_secret_key && !reveals_base,
    };

    if (reveals_base || km_separation_may_reveal(effects->request, base->metadata) ||
        (is_secret_key && makes_readable_session_key(call)))
        km_effects_add(effects, effect);
}

static void effects_of_derive(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_operation(effects);
    add_export(call, effects, effects->request->key);
    if (effects->request->other)
        add_export(call, effects, effects->request->other);
    km_effects_add_drafts(effects);
    km_effects_add_labels(call, effects);
}

static void describe_derive(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const struct km_resolved_object *base = call->resolved.keys[KM_KEY_MAIN];
    const struct km_resolved_object *other = call->resolved.keys[KM_KEY_OTHER];
    bool reveals_base = km_lineage_reveals_base(call->parsed.mech, base->policy_object.metadata);

    km_subject_summarize(
        subject, reveals_base ? "derive a key that reveals" : "reveal keys derived from", base);
    if (other)
        km_subject_add_object(subject, "and ", other);

    km_subject_say(subject, "mechanism %s", call->parsed.mech->name);
}

static enum km_flow execute_derive(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    const struct km_resolved_object *other = call->resolved.keys[KM_KEY_OTHER];
    Kmh__Request request = km_drafts_request(call, KMH__REQUEST__OP__DERIVE);
    Kml__Object records[KM_DRAFTS_MAX];
    struct km_error error = {0};

    request.other = other ? (Kml__Object *)&other->record : NULL;
    request.data_len = call->prepared.data_len;

    enum km_backend_result result = km_backend_call(backend, &request, records, NULL, &error);
    KM_STEP(km_call_take_records(call, result, records, &error));
    return km_drafts_publish(call, records);
}

KM_DEFINE_OP(km_op_key_derive, effects_of_derive, .parse = parse_derive, .prepare = prepare_derive,
             .describe = describe_derive, .execute = execute_derive, .reply = km_reply_result);
