/* SPDX-License-Identifier: Apache-2.0
 *
 * C_WrapKey, C_UnwrapKey and their authenticated forms (PKCS#11 v3.2 5.18.4 to 5.18.7). Wrapping
 * runs on the compute or HSM pool, unwrapping on a thread that may block.
 */
#include "server/service/operations.h"
#include "server/service/version_select.h"

static enum km_flow parse_wrap(struct km_call *call)
{
    const Kmw__KeyWrap *in = call->in->key_wrap;

    call->param = in->mechanism;
    km_call_name_key(call, KM_KEY_MAIN, in->wrapping_key, CKR_WRAPPING_KEY_HANDLE_INVALID);
    km_call_name_key(call, KM_KEY_TARGET, in->key, CKR_KEY_HANDLE_INVALID);

    /* Checking a client's public key takes too long for a network thread. */
    return call->context < KM_CONTEXT_COMPUTE ? KM_FLOW_NEEDS_WORKER : KM_FLOW_CONTINUE;
}

static enum km_flow wrap_key(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    const Kml__Object *wrapping_key = &call->keys[KM_KEY_MAIN]->record;
    const Kml__Object *key = &call->keys[KM_KEY_TARGET]->record;
    uint8_t *data = NULL;
    size_t len = 0;
    struct km_error error = {0};

    enum km_backend_result result = backend->ops->wrap(backend, wrapping_key, key, call->mech,
                                                       call->param, &data, &len, &error);

    KM_STEP(km_call_backend(call, result, &error));
    return km_reply_bytes(call, data, len);
}

static enum km_flow execute_wrap(struct km_call *call)
{
    return km_call_run_on_worker(call, wrap_key);
}

const struct km_op km_op_key_wrap = {
    .parse = parse_wrap,
    .prepare = km_version_select,
    .execute = execute_wrap,
};

static enum km_flow parse_unwrap(struct km_call *call)
{
    const Kmw__KeyUnwrap *in = call->in->key_unwrap;

    call->param = in->mechanism;
    km_call_name_key(call, KM_KEY_MAIN, in->unwrapping_key, CKR_UNWRAPPING_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_unwrap(struct km_call *call)
{
    KM_STEP(km_version_select(call));
    return km_draft_from_keys(call, call->in->key_unwrap->template_, CKA_UNWRAP_TEMPLATE,
                              KM_PHASE_UNWRAP, CKO_SECRET_KEY);
}

static enum km_flow execute_unwrap(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    Kml__Object record = KML__OBJECT__INIT;
    struct km_error error = {0};
    enum km_backend_result result;

    do
        result =
            backend->ops->unwrap(backend, &call->keys[KM_KEY_MAIN]->record, call->mech, call->param,
                                 &call->in->key_unwrap->wrapped, call->drafts[0], &record, &error);
    while (km_version_try_next(call, result, &error));

    KM_STEP(km_version_conclude(call, result, &error));
    KM_STEP(km_call_take_records(call, result, &record, &error));
    return km_drafts_publish(call, &record);
}

const struct km_op km_op_key_unwrap = {
    .parse = parse_unwrap,
    .prepare = prepare_unwrap,
    .execute = execute_unwrap,
    .reply = km_reply_result,
};
