/* SPDX-License-Identifier: Apache-2.0
 *
 * C_EncapsulateKey and C_DecapsulateKey (PKCS#11 v3.2 5.18.8, 5.18.9). Encapsulation runs on the
 * compute or HSM pool, decapsulation on a thread that may block.
 */
#include "server/policy/separation.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/ops/operations.h"

static enum km_flow parse_encapsulate(struct km_call *call)
{
    const Kmw__KeyEncapsulate *in = call->in->key_encapsulate;

    call->parsed.param = in->mechanism;
    call->parsed.takes_public_key = true;
    km_call_name_key(call, KM_KEY_MAIN, in->public_key, CKR_KEY_HANDLE_INVALID);

    /* Checking a client's public key takes too long for a network thread. */
    return call->context < KM_CONTEXT_COMPUTE ? KM_FLOW_NEEDS_WORKER : KM_FLOW_CONTINUE;
}

static enum km_flow prepare_encapsulate(struct km_call *call)
{
    const Kmw__Template *template = call->in->key_encapsulate->template_;

    KM_STEP(km_draft_from_keys(call, template, CKA_ENCAPSULATE_TEMPLATE, KM_PHASE_DERIVE,
                               CKO_SECRET_KEY));
    if (!call->prepared.drafts[0]->is_session)
        return km_call_rv(call, CKR_TEMPLATE_INCONSISTENT,
                          "encapsulation makes a session key" KM_REMEDY "copy it to the token");

    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_encapsulate(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    const Kmh__Request request = km_drafts_request(call, KMH__REQUEST__OP__ENCAPSULATE);
    Kml__Object record = KML__OBJECT__INIT;
    ProtobufCBinaryData ciphertext = {0, NULL};
    struct km_error error = {0};

    enum km_backend_result result =
        km_backend_call(backend, &request, &record, &ciphertext, &error);
    bool has_ciphertext = km_call_own(call, ciphertext.data, ciphertext.len);

    KM_STEP(km_call_take_records(call, result, &record, &error));
    KM_CHECK_MEMORY(call, has_ciphertext);

    KM_STEP(km_reply_objects(call, 1));
    KM_STEP(km_reply_session_object(call, call->prepared.drafts[0], &record));
    call->out.objects->ciphertext = ciphertext;
    return km_call_rv(call, CKR_OK, NULL);
}

KM_DEFINE_OP(km_op_key_encapsulate, km_effects_of_creation, .parse = parse_encapsulate,
             .prepare = prepare_encapsulate, .execute = execute_encapsulate,
             .runs_on_worker = true);

static enum km_flow parse_decapsulate(struct km_call *call)
{
    const Kmw__KeyDecapsulate *in = call->in->key_decapsulate;

    call->parsed.param = in->mechanism;
    km_call_name_key(call, KM_KEY_MAIN, in->private_key, CKR_UNWRAPPING_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_decapsulate(struct km_call *call)
{
    const Kmw__Template *template = call->in->key_decapsulate->template_;

    return km_draft_from_keys(call, template, CKA_DECAPSULATE_TEMPLATE, KM_PHASE_DERIVE,
                              CKO_SECRET_KEY);
}

static void effects_of_decapsulate(struct km_call *call, struct km_effects *effects)
{
    const struct km_effect effect = {
        .action = KM_ACTION_EXPORT,
        .object = effects->request->key,
        .is_implied = true,
        .is_routine = true, /* protocols read such a secret for each connection */
    };

    km_effects_of_creation(call, effects);
    if (km_separation_may_reveal(effects->request, effect.object->metadata))
        km_effects_add(effects, effect);
}

static enum km_flow execute_decapsulate(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    Kmh__Request request = km_drafts_request(call, KMH__REQUEST__OP__DECAPSULATE);
    Kml__Object record = KML__OBJECT__INIT;
    struct km_error error = {0};

    request.data = call->in->key_decapsulate->ciphertext;

    size_t n_sessions;
    KM_STEP(km_hsm_session_acquire(call, &n_sessions));
    enum km_backend_result result = km_backend_call(backend, &request, &record, NULL, &error);
    km_hsm_session_release(call, n_sessions);

    KM_STEP(km_call_take_records(call, result, &record, &error));
    return km_drafts_publish(call, &record);
}

KM_DEFINE_OP(km_op_key_decapsulate, effects_of_decapsulate, .parse = parse_decapsulate,
             .prepare = prepare_decapsulate, .execute = execute_decapsulate,
             .reply = km_reply_result);
