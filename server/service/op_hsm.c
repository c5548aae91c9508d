/* SPDX-License-Identifier: Apache-2.0
 *
 * What servers and operators ask about HSMs: whether this one works and can use a key, and where each key lives.
 */
#include "call.h"
#include "mover.h"
#include "operations.h"

#include "../../common/log.h"
#include "../../common/message.h"
#include "../hsm/p11/hsm.h"
#include "../hsm/router.h"

#include <string.h>

static const char *const states[] = {
    [KM_HSM_STARTING] = "starting", [KM_HSM_UP] = "up", [KM_HSM_AWAY] = "away", [KM_HSM_STOPPED] = "stopped"};

static char *copy(struct km_call *call, const char *text)
{
    size_t len = strlen(text);
    char *ret = km_call_alloc(call, len + 1, 1);
    if (ret)
        memcpy(ret, text, len);
    return ret ? ret : (char *)(uintptr_t) "";
}

Kmw__HsmStatus *km_hsm_report(struct km_call *call)
{
    struct km_service *service = call->service;
    struct km_backend *hsm = km_router_hsm(service->backend);
    Kmw__HsmStatus *out = hsm ? km_call_alloc(call, 1, sizeof(*out)) : NULL;
    struct km_hsm_status status;
    char model[80];
    if (!out)
        return NULL;
    km_hsm_status(hsm, &status);
    snprintf(model, sizeof(model), "%s %s %s", status.maker, status.model, status.firmware);
    kmw__hsm_status__init(out);
    out->state = (char *)(uintptr_t)states[status.state];
    out->reason = copy(call, status.reason);
    out->token = copy(call, status.label);
    out->serial = copy(call, status.serial);
    out->model = copy(call, model);
    out->newest_set = status.newest_set;
    out->n_sets = status.n_sets;
    out->restarts = status.restarts;
    out->loaded = status.loaded;
    out->prove = service->conf.prove;
    out->mode = (char *)(uintptr_t)service->conf.hsm_mode;
    km_mover_report(service->mover, out);
    return out;
}

static enum km_flow reply_status(struct km_call *call)
{
    call->out.hsm_prove = km_hsm_report(call);
    if (!call->out.hsm_prove)
        return km_call_err(call, KM_ERR_NOMEM, "reading the state");
    call->out.result_case = KMW__REPLY__RESULT_HSM_PROVE;
    return km_call_rv(call, CKR_OK, NULL);
}

static enum km_flow execute_prove(struct km_call *call)
{
    const ProtobufCBinaryData *packed = &call->in->hsm_prove->object;
    struct km_backend *hsm = km_router_hsm(call->service->backend);
    if (!hsm)
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED, "this server has no HSM");
    if (packed->len > 0) {
        if (!km_router_has_hsm(call->service->backend))
            return km_call_rv(call, CKR_DEVICE_ERROR, "its HSM is away");
        if (call->patience < KM_PATIENCE_COMPUTE)
            return KM_FLOW_COMPUTE;
        Kml__Object *object =
            km_message_decode(&kml__object__descriptor, &call->arena.allocator, packed->data, packed->len);
        if (!object || km_message_check(&kml__head__descriptor, object->head.data, object->head.len))
            return km_call_rv(call, CKR_ARGUMENTS_BAD, "not an object");
        enum km_backend_result result = km_hsm_prove(hsm, object);
        if (result == KM_BE_ELSEWHERE) /* who asked decides whether to ask again */
            return km_call_rv(call, CKR_KEY_HANDLE_INVALID, km_backend_reason());
        KM_STEP(km_call_backend(call, result, CKR_OK));
    }
    return reply_status(call);
}

const struct km_op km_op_hsm_prove = {.execute = execute_prove};

static enum km_flow execute_retire(struct km_call *call)
{
    struct km_service *service = call->service;
    struct km_backend *hsm = km_router_hsm(service->backend);
    struct km_hsm_status status;
    uint64_t left = 0;
    char why[KM_SERVICE_REASON_MAX];
    if (!hsm)
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED, "this server has no HSM");
    km_hsm_status(hsm, &status);
    if (status.state != KM_HSM_UP)
        return km_call_rv(call, CKR_DEVICE_ERROR, "its HSM is away");
    if (!km_mover_count(service->mover, status.newest_set, &left))
        return km_call_err(call, KM_ERR_NOMEM, "counting the keys");
    snprintf(why, sizeof(why), "%llu keys still need an older key set than %u", (unsigned long long)left,
             status.newest_set);
    if (left > 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED, why);

    km_call_audit_number(call, "kept_key_set", status.newest_set);
    KM_STEP(km_call_audit_proposal(call, NULL));
    enum km_backend_result result = km_hsm_retire(hsm, status.newest_set);
    call->is_committed = result == KM_BE_OK;
    return result == KM_BE_OK ? reply_status(call) : km_call_rv(call, CKR_DEVICE_ERROR, km_backend_reason());
}

const struct km_op km_op_hsm_retire = {.execute = execute_retire};
