/* SPDX-License-Identifier: Apache-2.0
 *
 * Using a key: the operation that programs wait for. Quick ones run in the network callback; what
 * computes long goes to a worker; a key that is not known here yet, or a PIN that travels with the
 * use, needs a thread that may wait.
 */
#include "server/service/operations.h"

#include "common/util/clock.h"
#include "server/backend/pkcs11/parent/hsm.h"
#include "server/backend/router.h"
#include "server/object/metadata.h"

#define QUIET_MS 1000           /* without quick uses, before others may take their threads */
#define RANDOM_MAX (64u * 1024) /* bytes of one request */

static Kmw__Use backend_request(const struct km_call *call)
{
    Kmw__Use use = *call->in->use;

    if (use.operation ==
        KMW__USE__OPERATION__SIGN_RECOVER) /* permitted by another attribute, but the same */
        use.operation = KMW__USE__OPERATION__SIGN;
    return use;
}

static enum km_flow reply_use(struct km_call *call, enum km_backend_result result, uint8_t *data,
                              size_t len, CK_RV rv)
{
    KM_STEP(km_call_backend(call, result, rv));
    return km_reply_bytes(call, data, len);
}

/* The use itself, once it is permitted. What happens to key or login before the answer leaves is
 * looked at then. */
static enum km_flow use_key(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    Kmw__Use use = backend_request(call);
    uint8_t *data = NULL;
    size_t len = 0;
    CK_RV rv = CKR_OK;
    enum km_backend_result result = backend->ops->use(backend, &call->keys[KM_KEY_MAIN]->record,
                                                      call->mech, &use, &data, &len, &rv);

    return reply_use(call, result, data, len, rv);
}

struct later {
    struct km_hsm_later base;
    struct km_call *call;
};

static void on_used(struct km_hsm_later *base, enum km_backend_result result, uint8_t *data,
                    size_t len, CK_RV rv)
{
    struct km_call *call = ((struct later *)base)->call;
    (void)reply_use(call, result, data, len, rv);
    km_call_finish(call);
}

/* An HSM with many uses under way does this one, too, and no worker waits for it. If it is the only
 * one, this thread waits for it where that is short: the next ones find this one under way, so an
 * HSM that hangs does not hold up all threads that listen. */
static bool leave_to_hsm(struct km_call *call)
{
    if (km_hsm_may_be_slow(&call->keys[KM_KEY_MAIN]->record, call->mech))
        return false;

    struct km_backend *hsm = km_router_hsm(call->service->backend);
    Kmw__Use use = backend_request(call);
    struct later *later = km_call_alloc(call, 1, sizeof(*later));

    if (!later)
        return false;

    *later = (struct later){{on_used}, call};
    if (km_hsm_use_later(hsm, &call->keys[KM_KEY_MAIN]->record, call->mech, &use,
                         call->batch != NULL, &later->base))
        return true;
    if (call->batch || call->out.abreast == 0 || !km_hsm_is_soon(hsm))
        return false;

    (void)use_key(call);
    km_call_finish(call);
    return true;
}

/* Whether such uses may travel together: none of them keeps the others waiting for long, and the
 * price of a message counts. RSA gains by it in an HSM only, whose other requests go on beside it.
 */
static bool may_share(const struct km_call *call, struct km_backend *hsm, bool is_hsm,
                      enum km_pace pace)
{
    if (call->patience != KM_PATIENCE_NONE)
        return false;
    return is_hsm ? hsm && km_hsm_is_software(hsm) && pace != KM_PACE_SLOW : pace == KM_PACE_QUICK;
}

/* Whether the thread that listens does it, too. Handing a use on costs 40 us, so RSA stays while it
 * keeps nobody waiting but its like. */
static bool may_stay(struct km_service *service, enum km_pace pace)
{
    uint64_t now = km_now_ms();
    uint64_t quick = service->quick_ms;

    if (pace == KM_PACE_QUICK &&
        now > quick + QUIET_MS / 10) /* seldom written: all threads read it */
        service->quick_ms = now;
    return pace == KM_PACE_QUICK || (pace == KM_PACE_STEADY && now > quick + QUIET_MS);
}

static enum km_flow parse_use(struct km_call *call)
{
    static const enum km_action actions[] = {
        [KMW__USE__OPERATION__SIGN] = KM_ACTION_SIGN,
        [KMW__USE__OPERATION__VERIFY] = KM_ACTION_VERIFY,
        [KMW__USE__OPERATION__ENCRYPT] = KM_ACTION_ENCRYPT,
        [KMW__USE__OPERATION__DECRYPT] = KM_ACTION_DECRYPT,
        [KMW__USE__OPERATION__SIGN_RECOVER] = KM_ACTION_SIGN_RECOVER,
    };
    const Kmw__Use *use = call->in->use;

    if ((unsigned)use->operation >= sizeof(actions) / sizeof(actions[0]))
        return km_call_rv(call, CKR_MECHANISM_INVALID, "unknown cryptographic operation");

    call->action = actions[use->operation];
    call->param = use->mechanism;
    km_call_name_key(call, KM_KEY_MAIN, use->key, CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_GO;
}

static enum km_flow execute_use(struct km_call *call)
{
    const Kmw__Use *use = call->in->use;
    const struct km_resolved_object *key = call->keys[KM_KEY_MAIN];
    enum km_pace pace = km_mech_pace(call->mech, key->facts.metadata, use);
    struct km_backend *hsm = km_router_hsm(call->service->backend);
    bool is_hsm = km_seal_is_hsm(&key->record.seal);

    if (may_share(call, hsm, is_hsm, pace))
        call->out.abreast = call->service->abreast;
    if (call->patience >= KM_PATIENCE_COMPUTE || (!is_hsm && may_stay(call->service, pace)))
        return use_key(call);

    call->rest = use_key;
    if (hsm && is_hsm)
        call->leave = leave_to_hsm;
    return KM_FLOW_COMPUTE;
}

const struct km_op km_op_use = {.parse = parse_use, .execute = execute_use};

static enum km_flow parse_random(struct km_call *call)
{
    if (call->in->random->len > RANDOM_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a request may ask for at most 65536 random bytes");
    return KM_FLOW_GO;
}

static enum km_flow execute_random(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    size_t len = call->in->random->len;
    Kmw__RandomReply *out = km_call_alloc(call, 1, sizeof(*out));
    uint8_t *data = km_call_alloc(call, len, 1);

    if (!out || !data)
        return km_call_err(call, KM_ERR_NOMEM, "making random bytes");

    KM_STEP(km_call_backend(call, backend->ops->random(backend, data, len), CKR_OK));

    kmw__random_reply__init(out);
    out->data = (ProtobufCBinaryData){len, data};
    call->out.result_case = KMW__REPLY__RESULT_RANDOM;
    call->out.random = out;
    return km_call_rv(call, CKR_OK, NULL);
}

const struct km_op km_op_random = {.parse = parse_random, .execute = execute_random};
