/* SPDX-License-Identifier: Apache-2.0
 *
 * C_WrapKey, C_UnwrapKey and their authenticated forms (PKCS#11 v3.2 5.18.4 to 5.18.7). Wrapping
 * runs on the compute or HSM pool, unwrapping on a thread that may block.
 */
#include "server/policy/separation.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/objects/version_select.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/crypto.h"

static enum km_flow parse_wrap(struct km_call *call)
{
    const Kmw__KeyWrap *in = call->in->key_wrap;

    call->parsed.param = in->mechanism;
    call->parsed.takes_public_key = true;
    call->parsed.asks_for_export = true;
    km_call_name_key(call, KM_KEY_MAIN, in->wrapping_key, CKR_WRAPPING_KEY_HANDLE_INVALID);
    km_call_name_key(call, KM_KEY_TARGET, in->key, CKR_KEY_HANDLE_INVALID);

    /* Checking a client's public key takes too long for a network thread. */
    return call->context < KM_CONTEXT_COMPUTE ? KM_FLOW_NEEDS_WORKER : KM_FLOW_CONTINUE;
}

static void effects_of_wrap(struct km_call *call, struct km_effects *effects)
{
    km_effects_of_operation(call, effects);
    km_effects_add(effects, (struct km_effect){.action = KM_ACTION_EXPORT,
                                               .object = effects->request->target});
}

static void describe_wrap(struct km_subject *subject)
{
    const struct km_call *call = subject->call;

    km_subject_summarize(subject, "export a wrapped copy of", call->resolved.keys[KM_KEY_TARGET]);
    km_subject_add_object(subject, "wrapped under ", call->resolved.keys[KM_KEY_MAIN]);
    km_subject_say(subject, "mechanism %s", call->parsed.mech->name);

    for (size_t i = 0; i < call->access.effects->n; i++)
        if (call->access.effects->items[i].action == KM_ACTION_EXPORT &&
            call->access.effects->items[i].is_implied)
            km_subject_say(subject, "this can reveal other keys that the wrapping key protects");
}

static enum km_flow execute_wrap(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    const Kml__Object *wrapping_key = &call->resolved.keys[KM_KEY_MAIN]->record;
    const Kml__Object *key = &call->resolved.keys[KM_KEY_TARGET]->record;
    ProtobufCBinaryData wrapped = {0, NULL};
    struct km_error error = {0};
    Kmw__Mechanism param;

    KM_STEP(km_iv_generate(call, &param));

    Kmh__Request request =
        km_backend_request(KMH__REQUEST__OP__WRAP, wrapping_key, call->parsed.mech, &param);
    request.other = (Kml__Object *)key;

    KM_STEP(
        km_call_backend(call, km_backend_call(backend, &request, NULL, &wrapped, &error), &error));
    return km_iv_reply(call, &param, wrapped.data, wrapped.len);
}

KM_DEFINE_OP(km_op_key_wrap, effects_of_wrap, .parse = parse_wrap, .prepare = km_version_select,
             .describe = describe_wrap, .execute = execute_wrap, .runs_on_worker = true);

static enum km_flow parse_unwrap(struct km_call *call)
{
    const Kmw__KeyUnwrap *in = call->in->key_unwrap;

    call->parsed.param = in->mechanism;
    call->parsed.wants_unused_label = in->needs_unused_label;
    km_call_name_key(call, KM_KEY_MAIN, in->unwrapping_key, CKR_UNWRAPPING_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_unwrap(struct km_call *call)
{
    KM_STEP(km_version_select(call));
    return km_draft_from_keys(call, call->in->key_unwrap->template_, CKA_UNWRAP_TEMPLATE,
                              KM_PHASE_UNWRAP, CKO_SECRET_KEY);
}

static void effects_of_unwrap(struct km_call *call, struct km_effects *effects)
{
    const struct km_policy_object *key = effects->request->key;

    km_effects_add_operation(effects);
    if (km_separation_may_reveal(effects->request, key->metadata))
        km_effects_add(effects, (struct km_effect){
                                    .action = KM_ACTION_EXPORT, .object = key, .is_implied = true});

    /* The result is not temporary, and a refusal tells whether the token has the same key. */
    if (key->metadata->scope == KML__METADATA__SCOPE__TEMPORARY)
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_UNWRAP,
                                                   .metadata = call->prepared.drafts[0]});

    km_effects_add_drafts(effects);
    km_effects_add_labels(call, effects);
}

static void describe_unwrap(struct km_subject *subject)
{
    km_subject_summarize(subject, "reveal keys wrapped under",
                         subject->call->resolved.keys[KM_KEY_MAIN]);
    km_subject_say(subject, "mechanism %s", subject->call->parsed.mech->name);
}

static enum km_flow execute_unwrap(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    Kml__Object record = KML__OBJECT__INIT;
    struct km_error error = {0};
    enum km_backend_result result;

    size_t n_sessions;
    KM_STEP(km_hsm_session_acquire(call, &n_sessions));
    do {
        Kmh__Request request = km_drafts_request(call, KMH__REQUEST__OP__UNWRAP);

        request.data = call->in->key_unwrap->wrapped;
        result = km_backend_call(backend, &request, &record, NULL, &error);
    } while (km_version_try_next(call, result, &error));
    km_hsm_session_release(call, n_sessions);

    KM_STEP(km_version_conclude(call, result, &error));
    KM_STEP(km_call_take_records(call, result, &record, &error));
    return km_drafts_publish(call, &record);
}

KM_DEFINE_OP(km_op_key_unwrap, effects_of_unwrap, .parse = parse_unwrap, .prepare = prepare_unwrap,
             .describe = describe_unwrap, .execute = execute_unwrap, .reply = km_reply_result);
