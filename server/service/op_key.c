/* SPDX-License-Identifier: Apache-2.0
 *
 * C_GenerateKey and C_GenerateKeyPair (PKCS#11 v3.2 5.18). The back end generates and seals the keys
 * before the proposal, so that every server applies the same bytes. Runs on a thread that may block.
 */
#include "operations.h"

#include "../policy/lineage.h"

static enum km_flow parse_generate(struct km_call *call)
{
    call->param = call->in->key_generate->mechanism;
    return KM_FLOW_GO;
}

static enum km_flow prepare_generate(struct km_call *call)
{
    return km_draft_new(call, call->in->key_generate->template_, KM_TP_GENERATE, CKO_SECRET_KEY);
}

static enum km_flow execute_generate(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    const struct km_derivation from_password = {.mech = call->mech, .param = call->param};
    Kml__Object record = KML__OBJECT__INIT;
    enum km_backend_result result;
    CK_RV rv = CKR_OK;

    if (call->mech->scheme == KM_MS_PBKDF2)
        result = backend->ops->derive(backend, &from_password, call->drafts, 1, &record, &rv);
    else
        result = backend->ops->generate(backend, call->mech, NULL, call->drafts[0], NULL, &record, &rv);

    KM_STEP(km_call_take_records(call, result, rv, &record));
    return km_drafts_publish(call, &record);
}

const struct km_op km_op_key_generate = {
    .parse = parse_generate,
    .prepare = prepare_generate,
    .execute = execute_generate,
    .reply = km_reply_result,
};

static enum km_flow parse_pair(struct km_call *call)
{
    call->param = call->in->key_pair_generate->mechanism;
    return KM_FLOW_GO;
}

static enum km_flow prepare_pair(struct km_call *call)
{
    const Kmw__KeyPairGenerate *in = call->in->key_pair_generate;

    KM_STEP(km_draft_new(call, in->public_template, KM_TP_GENERATE, CKO_PUBLIC_KEY));
    KM_STEP(km_draft_new(call, in->private_template, KM_TP_GENERATE, CKO_PRIVATE_KEY));
    km_lineage_pair(call->drafts[0], call->drafts[1]);

    if (km_store_feature_level(call->service->store) >= 4 &&
        km_lineage_share_template(call->drafts[0], call->drafts[1]) != KM_OK)
        return km_call_err(call, KM_ERR_NOMEM, "making the key pair");
    return KM_FLOW_GO;
}

static enum km_flow execute_pair(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    Kml__Object records[] = {KML__OBJECT__INIT, KML__OBJECT__INIT};
    CK_RV rv = CKR_OK;

    enum km_backend_result result =
        backend->ops->generate(backend, call->mech, call->drafts[0], call->drafts[1], &records[0], &records[1], &rv);
    KM_STEP(km_call_take_records(call, result, rv, records));
    return km_drafts_publish(call, records);
}

const struct km_op km_op_key_pair_generate = {
    .parse = parse_pair,
    .prepare = prepare_pair,
    .execute = execute_pair,
    .reply = km_reply_result,
};
