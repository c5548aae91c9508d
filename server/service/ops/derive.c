/* SPDX-License-Identifier: Apache-2.0
 *
 * C_DeriveKey (PKCS#11 v3.2 5.18.6). Runs on a thread that may block.
 */
#include "server/service/operations.h"

static enum km_flow parse_derive(struct km_call *call)
{
    const Kmw__KeyDerive *in = call->in->key_derive;

    call->param = in->mechanism;
    km_call_name_key(call, KM_KEY_MAIN, in->base_key, CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_derive(struct km_call *call)
{
    const Kmw__KeyDerive *in = call->in->key_derive;
    bool derives_several =
        call->mech->param == KM_MP_SP800 || call->mech->param == KM_MP_SP800_FEEDBACK;
    CK_OBJECT_CLASS class = call->mech->type == CKM_HKDF_DATA ? CKO_DATA : CKO_SECRET_KEY;

    if (in->n_templates == 0 || in->n_templates > (derives_several ? KM_DRAFTS_MAX : 1))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a derivation takes one template, or up to 16 with SP 800-108");

    for (size_t i = 0; i < in->n_templates; i++) {
        KM_STEP(km_draft_from_keys(call, in->templates[i], CKA_DERIVE_TEMPLATE, KM_PHASE_DERIVE,
                                   class));
        if (call->drafts[i]->is_session != call->drafts[0]->is_session)
            return km_call_rv(call, CKR_TEMPLATE_INCONSISTENT,
                              "all derived keys must have the same CKA_TOKEN");
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_derive(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    const struct km_resolved_object *other = call->keys[KM_KEY_OTHER];
    const struct km_derivation derivation = {
        .base = &call->keys[KM_KEY_MAIN]->record,
        .other = other ? &other->record : NULL,
        .mech = call->mech,
        .param = call->param,
        .data_len = call->data_len,
    };
    Kml__Object records[KM_DRAFTS_MAX];
    struct km_error error = {0};

    enum km_backend_result result =
        backend->ops->derive(backend, &derivation, call->drafts, call->n_drafts, records, &error);

    KM_STEP(km_call_take_records(call, result, records, &error));
    return km_drafts_publish(call, records);
}

const struct km_op km_op_key_derive = {
    .parse = parse_derive,
    .prepare = prepare_derive,
    .execute = execute_derive,
    .reply = km_reply_result,
};
