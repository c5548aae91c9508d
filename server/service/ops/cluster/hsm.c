/* SPDX-License-Identifier: Apache-2.0
 *
 * Reports the status of this server's HSM, on the network thread. Also checks for another server
 * whether the HSM can use a key, on the compute pool.
 */
#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/objects/keygen_queue.h"
#include "server/service/ops/cluster/status.h"
#include "server/service/ops/operations.h"

#include <string.h>

static char *copy_text(struct km_call *call, const char *text)
{
    char *copy = km_call_copy(call, text, strlen(text));

    return copy ? copy : (char *)"";
}

Kmw__HsmStatus *km_hsm_report(struct km_call *call)
{
    struct km_service *service = call->service;
    struct km_backend *hsm = km_router_hsm(service->backend);
    Kmw__HsmStatus *out = hsm ? km_call_alloc(call, 1, sizeof(*out)) : NULL;
    struct km_hsm_status status;
    struct km_keyset_message *key_sets = out ? km_call_alloc(call, 1, sizeof(*key_sets)) : NULL;
    char model[80];

    if (!key_sets)
        return NULL;

    km_hsm_status(hsm, &status);
    snprintf(model, sizeof(model), "%s %s %s", status.manufacturer, status.model, status.firmware);
    kmw__hsm_status__init(out);
    out->state = (char *)km_hsm_state_name(status.state);
    out->token = copy_text(call, status.label);
    out->serial = copy_text(call, status.serial);
    out->model = copy_text(call, model);
    out->newest_set = km_keyset_list_newest(&status.sets);
    out->n_sets = (uint32_t)status.sets.n;
    if (status.state == KM_HSM_UP || status.state == KM_HSM_REFUSED)
        out->key_sets = km_keyset_list_encode(&status.sets, key_sets);

    out->restarts = status.restarts;
    out->keys_loaded = status.loaded;
    out->min_hsms = service->conf.min_hsms;
    out->replicates = service->conf.hsm_replicates;
    out->mode = (char *)service->conf.hsm_mode;

    pthread_mutex_lock(&service->lock);
    const struct km_keyset_report report = service->keyset_report;
    pthread_mutex_unlock(&service->lock);

    out->peers_up = report.n_peers_up;
    out->peers_unavailable = report.n_peers_down;
    out->hsms_up = report.n_hsms_up;
    out->hsms_needed = report.n_hsms_needed;
    out->records_to_rewrap = report.n_records_left;
    out->reason = copy_text(call, status.state == KM_HSM_UP ? report.warning
                                                            : KM_ERROR_TEXT(&status.problem));

    km_keygen_report(out);
    if (status.state == KM_HSM_UP && status.is_busy) {
        out->state = (char *)"busy";
        out->reason = (char *)"it is generating a key";
    }

    return out;
}

static enum km_flow reply_status(struct km_call *call)
{
    Kmw__HsmStatus *out = km_hsm_report(call);

    return out ? km_call_reply(call, &out->base) : km_call_no_memory(call);
}

static enum km_flow execute_check(struct km_call *call)
{
    struct km_error error = {0};
    const ProtobufCBinaryData *packed = &call->in->hsm_check->object;
    struct km_backend *hsm = km_router_hsm(call->service->backend);

    if (!hsm)
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED, "this server has no HSM");
    if (packed->len == 0) /* the request asks only for the status */
        return reply_status(call);
    if (!km_router_has_hsm(call->service->backend))
        return km_call_rv(call, CKR_DEVICE_ERROR, "its HSM is unavailable");
    if (call->context < KM_CONTEXT_COMPUTE)
        return KM_FLOW_NEEDS_WORKER;

    Kml__Object *object = km_message_decode(&kml__object__descriptor, &call->arena.allocator,
                                            packed->data, packed->len);
    if (!object || km_message_check(&kml__metadata__descriptor, object->metadata.data,
                                    object->metadata.len, NULL) != KM_OK)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the key record is malformed");

    enum km_backend_result result = km_hsm_check_key(hsm, object, &error);
    if (result == KM_BE_UNAVAILABLE)
        return km_call_error(call, CKR_DEVICE_ERROR, &error);

    /* The requesting server decides whether to try again. */
    if (result == KM_BE_RETRY_OTHER)
        return km_call_error(call, CKR_KEY_HANDLE_INVALID, &error);
    if (result == KM_BE_REFUSED || result == KM_BE_UNSUPPORTED || result == KM_BE_DENIED)
        return km_call_error(call, CKR_FUNCTION_FAILED, &error);

    error.rv = CKR_GENERAL_ERROR; /* the HSM's own code could pass for one of those above */
    KM_STEP(km_call_backend(call, result, &error));

    return reply_status(call);
}

KM_DEFINE_OP(km_op_hsm_check, km_effects_of_operation, .execute = execute_check);
