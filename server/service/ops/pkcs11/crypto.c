/* SPDX-License-Identifier: Apache-2.0
 *
 * Sign, verify, encrypt, decrypt and random bytes. A quick operation with a built-in key runs on
 * the network thread. A slower one continues on the compute pool, and one with an HSM key on the
 * HSM pool. A request that is already on a blocking thread (for a strict token, for example)
 * stays there.
 */
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/objects/version_select.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/crypto.h"

#include "common/util/array.h"
#include "common/wire/message.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define RANDOM_MAX (64u * 1024) /* bytes per request */

/* --- generated IVs --- */

/* The policy relies on the caller not choosing the IV, so this is not left to the back ends. It has
 * at least 96 random bits (SP 800-38D 8.2.2). */
enum km_flow km_iv_generate(struct km_call *call, Kmw__Mechanism *ret)
{
    *ret = *call->parsed.param;
    if (!call->parsed.param->generate_iv)
        return KM_FLOW_CONTINUE;

    ret->iv.data = km_call_alloc(call, MAX(ret->iv.len, KM_HSM_IV_LEN), 1);
    KM_CHECK_MEMORY(call, ret->iv.data);

    if (km_software_random(ret->iv.data, ret->iv.len) != KM_BE_OK)
        return km_call_err(call, KM_ERR_CRYPTO, "generating an IV");
    return KM_FLOW_CONTINUE;
}

enum km_flow km_iv_reply(struct km_call *call, const Kmw__Mechanism *param, uint8_t *data,
                         size_t len)
{
    if (!call->parsed.param->generate_iv)
        return km_reply_bytes(call, data, len);

    uint8_t *both = realloc(data, param->iv.len + len);
    if (!both) {
        free(data);
        return km_call_no_memory(call);
    }

    memmove(both + param->iv.len, both, len);
    memcpy(both, param->iv.data, param->iv.len);
    return km_reply_bytes(call, both, param->iv.len + len);
}

/* --- key uses --- */

/* What the request for a key use points to. */
struct use_arguments {
    Kmw__CryptoRequest use;
    Kmw__Mechanism param;
};

/* Builds the request to the back end, which borrows `storage`. */
static enum km_flow begin_use(struct km_call *call, struct use_arguments *storage,
                              struct km_batched_request *ret)
{
    const Kml__Object *key = &call->resolved.keys[KM_KEY_MAIN]->record;
    Kmw__CryptoRequest *use = &storage->use;

    *use = *call->in->use;
    use->mechanism = &storage->param;

    /* Only the service needs these, so they do not go to another process. */
    use->key = NULL;
    use->context_pin.len = 0;
    use->rewrap = NULL;

    /* A different attribute permits SIGN_RECOVER, but the computation is the same. */
    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN_RECOVER)
        use->operation = KMW__CRYPTO_REQUEST__OPERATION__SIGN;

    *ret = (struct km_batched_request){
        .request = km_backend_request(KMH__REQUEST__OP__USE, key, call->parsed.mech, NULL)};
    ret->request.use = use;
    return km_iv_generate(call, &storage->param);
}

static enum km_flow end_use(struct km_call *call, struct km_batched_request *use)
{
    KM_STEP(km_version_conclude(call, use->result, &use->error));
    return km_iv_reply(call, use->request.use->mechanism, use->data.data, use->data.len);
}

/* Performs the authorized operation. The pipeline rechecks the key and the login afterwards. */
static enum km_flow use_key(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    struct km_batched_request use;
    struct use_arguments storage;
    size_t n_sessions;

    KM_STEP(begin_use(call, &storage, &use));
    KM_STEP(km_hsm_session_acquire(call, &n_sessions));
    do {
        use.request.object = (Kml__Object *)&call->resolved.keys[KM_KEY_MAIN]->record;
        use.result = km_backend_call(backend, &use.request, NULL, &use.data, &use.error);
    } while (km_version_try_next(call, use.result, &use.error));
    km_hsm_session_release(call, n_sessions);

    return end_use(call, &use);
}

void km_batch_use_keys(struct km_call *const *calls, size_t n)
{
    struct km_batched_request uses[KM_BACKEND_BATCH_MAX];
    struct use_arguments storage[KM_BACKEND_BATCH_MAX];
    struct km_call *owners[KM_BACKEND_BATCH_MAX];
    size_t n_uses = 0;

    for (size_t i = 0; i < n; i++)
        if (begin_use(calls[i], &storage[n_uses], &uses[n_uses]) == KM_FLOW_CONTINUE)
            owners[n_uses++] = calls[i];
    if (n_uses == 0)
        return;

    struct km_backend *builtin = km_router_builtin(calls[0]->service->backend);
    builtin->ops->call_batch(builtin, uses, n_uses);

    for (size_t i = 0; i < n_uses; i++) {
        enum km_flow flow = end_use(owners[i], &uses[i]);
        assert(flow == KM_FLOW_REPLY);
    }
}

static enum km_cost_class cost_of(const struct km_call *call)
{
    /* Trying versions may take many operations and then wait for the leader. */
    if (call->resolved.n_candidates > 0)
        return KM_COST_HIGH;

    return km_mech_cost_class(call->parsed.mech, km_call_key(call, KM_KEY_MAIN), call->in->use);
}

bool km_use_is_quick(const struct km_call *call)
{
    return cost_of(call) == KM_COST_LOW && !km_call_has_hsm_key(call);
}

/* True if clients should batch operations like this one: it is too short to delay the others in a
 * batch. */
static bool is_batchable(const struct km_call *call)
{
    if (call->context != KM_CONTEXT_NETWORK || cost_of(call) == KM_COST_HIGH)
        return false;
    if (!km_call_has_hsm_key(call))
        return true;

    struct km_backend *hsm = km_router_hsm(call->service->backend);
    return hsm && km_hsm_is_software(hsm) &&
           !km_hsm_may_be_slow(&call->resolved.keys[KM_KEY_MAIN]->record, call->parsed.mech);
}

static enum km_flow parse_use(struct km_call *call)
{
    static const enum km_operation_type operations[] = {
        [KMW__CRYPTO_REQUEST__OPERATION__SIGN] = KM_OPERATION_SIGN,
        [KMW__CRYPTO_REQUEST__OPERATION__VERIFY] = KM_OPERATION_VERIFY,
        [KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT] = KM_OPERATION_ENCRYPT,
        [KMW__CRYPTO_REQUEST__OPERATION__DECRYPT] = KM_OPERATION_DECRYPT,
        [KMW__CRYPTO_REQUEST__OPERATION__SIGN_RECOVER] = KM_OPERATION_SIGN_RECOVER,
    };
    const Kmw__CryptoRequest *use = call->in->use;

    if ((unsigned)use->operation >= KM_COUNT(operations))
        return km_call_rv(call, CKR_MECHANISM_INVALID, "unknown cryptographic operation");

    if (use->rewrap && use->operation != KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "only an encryption can be part of a rewrap");

    call->parsed.operation = operations[use->operation];
    call->parsed.use = use;
    call->parsed.param = use->mechanism;
    km_call_name_key(call, KM_KEY_MAIN, use->key, CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_use_check_token_version(struct km_call *call)
{
    struct km_token token = call->resolved.token;
    Kmw__CryptoReply out = KMW__CRYPTO_REPLY__INIT;

    if (!call->parsed.use || call->parsed.use->token_version == 0)
        return KM_FLOW_CONTINUE;

    /* This stands for a search, which a strict token answers only from the leader's state. */
    if (token.is_strict)
        KM_STEP(km_call_sync(call));

    bool is_current = token.is_strict
                          ? km_store_token(call->service->store, call->resolved.token.id, &token)
                          : !call->sync.is_behind;
    if (is_current && call->parsed.use->token_version == token.version + call->policies->version)
        return KM_FLOW_CONTINUE;

    /* Nothing was refused, so there is nothing to confirm or to audit. */
    call->sync.is_behind = false;
    call->parsed.is_audited = false;
    out.is_outdated = true;
    return km_call_reply(call, &out.base);
}

/* Keeps existing data from moving to a key that a restore would not bring back. */
static enum km_flow check_rewrap(struct km_call *call)
{
    const struct km_resolved_object *key = call->resolved.keys[KM_KEY_MAIN];
    uint32_t version = key->policy_object.version.number;

    if (!call->parsed.use->rewrap)
        return KM_FLOW_CONTINUE;
    if (!key->stored)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a rewrap needs a token key");
    if (version == call->parsed.use->rewrap->from_version ||
        km_store_is_backed_up(call->service->store, key->stored))
        return KM_FLOW_CONTINUE;

    return km_call_rv(call, CKR_ACTION_PROHIBITED,
                      "the new version is not backed up, so a restore would lose the data" KM_REMEDY
                          KM_BACKUP_REMEDY);
}

static enum km_flow execute_use(struct km_call *call)
{
    if (is_batchable(call))
        call->out.concurrency = call->service->concurrency;

    /* A batch collects its members instead of moving them to a worker. */
    if (!call->is_in_batch && km_use_is_quick(call))
        return use_key(call);
    return km_call_run_on_worker(call, use_key);
}

KM_DEFINE_OP(km_op_use, km_effects_of_operation, .parse = parse_use, .prepare = km_version_select,
             .check = check_rewrap, .execute = execute_use);

static enum km_flow parse_random(struct km_call *call)
{
    if (call->in->random->len > RANDOM_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a request may ask for at most 65536 random bytes");
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_random(struct km_call *call)
{
    size_t len = call->in->random->len;
    Kmw__RandomReply out = KMW__RANDOM_REPLY__INIT;
    uint8_t *data = km_call_alloc(call, len, 1);

    KM_CHECK_MEMORY(call, data);

    KM_STEP(km_call_backend(call, km_software_random(data, len), NULL));

    out.data = km_bytes(data, len);
    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_random, km_effects_of_operation, .parse = parse_random,
             .execute = execute_random);
