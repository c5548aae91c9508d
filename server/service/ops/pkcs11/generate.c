/* SPDX-License-Identifier: Apache-2.0
 *
 * C_GenerateKey and C_GenerateKeyPair (PKCS#11 v3.2 5.18). The back end generates and seals the
 * keys before the proposal, so that every server applies the same bytes. Runs on a thread that may
 * block.
 */
#include "server/service/ops/pkcs11/generate.h"

#include "common/util/clock.h"
#include "server/policy/transparent.h"
#include "server/service/call/progress.h"
#include "server/service/objects/keygen_queue.h"
#include "server/service/ops/operations.h"

static bool is_canceled(const void *call)
{
    return km_call_is_abandoned(call);
}

static enum km_backend_result call_backend(struct km_call *call, Kml__Object *records,
                                           struct km_error *error)
{
    struct km_backend *backend = call->service->backend;
    Kml__Metadata **drafts = call->prepared.drafts;
    size_t last = call->prepared.n_drafts - 1;
    Kmh__Request request =
        km_backend_request(KMH__REQUEST__OP__GENERATE, NULL, call->parsed.mech, NULL);
    Kml__Object made[2];

    if (call->parsed.mech->scheme == KM_MS_PBKDF2)
        request = km_backend_request(KMH__REQUEST__OP__DERIVE, NULL, call->parsed.mech,
                                     call->parsed.param);

    /* The public key is the first draft of a pair, but its record comes second. */
    request.metadata = drafts[last];
    request.public_metadata = last > 0 ? drafts[0] : NULL;
    KM_TRY(km_backend_call(backend, &request, made, NULL, error));

    for (size_t i = 0; i <= last; i++)
        records[i] = made[last - i];
    return KM_BE_OK;
}

static enum km_flow generate_and_publish(struct km_call *call)
{
    Kml__Object records[] = {KML__OBJECT__INIT, KML__OBJECT__INIT};
    struct km_error error = {0};

    KM_STEP(km_keygen_enter(call));
    KM_STEP(km_change_replay(call)); /* an earlier attempt may have been ahead in the queue */

    int64_t start_ms = km_now_ms();
    km_backend_set_cancel_check(is_canceled, call);

    enum km_backend_result result = call_backend(call, records, &error);
    km_backend_set_cancel_check(NULL, NULL);

    if (result != KM_BE_OK && km_call_is_abandoned(call))
        return km_call_busy(call, "the key generation was canceled");

    KM_STEP(km_call_take_records(call, result, records, &error));
    km_keygen_record(call, km_now_ms() - start_ms);

    return km_drafts_publish(call, records);
}

/* The call keeps its place in the queue until the key is published, because checking or
 * discarding the key needs HSMs that respond. */
enum km_flow km_generate_drafts(struct km_call *call)
{
    enum km_flow flow = generate_and_publish(call);

    km_keygen_leave(call);
    return flow;
}

static enum km_flow parse_generate(struct km_call *call)
{
    call->parsed.param = call->in->key_generate->mechanism;
    call->parsed.wants_unused_label = call->in->key_generate->needs_unused_label;
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_generate(struct km_call *call)
{
    KM_STEP(
        km_draft_new(call, call->in->key_generate->template_, KM_PHASE_GENERATE, CKO_SECRET_KEY));

    Kml__Metadata *draft = call->prepared.drafts[0];
    KM_CHECK_MEMORY(call, !km_transparent_limit(km_call_class_of(call, draft), draft));
    return KM_FLOW_CONTINUE;
}

KM_DEFINE_OP(km_op_key_generate, km_effects_of_creation, .parse = parse_generate,
             .prepare = prepare_generate, .execute = km_generate_drafts, .reply = km_reply_result);

static enum km_flow parse_pair(struct km_call *call)
{
    call->parsed.param = call->in->key_pair_generate->mechanism;
    call->parsed.wants_unused_label = call->in->key_pair_generate->needs_unused_label;
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_pair(struct km_call *call)
{
    const Kmw__KeyPairGenerate *in = call->in->key_pair_generate;

    KM_STEP(km_draft_new(call, in->public_template, KM_PHASE_GENERATE, CKO_PUBLIC_KEY));
    KM_STEP(km_draft_new(call, in->private_template, KM_PHASE_GENERATE, CKO_PRIVATE_KEY));
    return km_drafts_pair(call);
}

KM_DEFINE_OP(km_op_key_pair_generate, km_effects_of_creation, .parse = parse_pair,
             .prepare = prepare_pair, .execute = km_generate_drafts, .reply = km_reply_result);

/* A client polls with this request while a slow one, such as a key generation, is running. */
KM_DEFINE_OP(km_op_progress, km_effects_of_operation, .execute = km_progress_poll);
