/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists the objects in this server's HSM, and removes orphans. Runs on a thread that may block.
 *
 * A missing record does not prove that a native key is unwanted: the record may be in a newer
 * backup, or still on its way to the log. A key is therefore destroyed only if this history created
 * it, and only after the log has committed to refusing its record. The minimum age keeps key
 * generations in progress undisturbed, but safety does not depend on it, nor on any clock.
 */
#include "common/util/hex.h"
#include "server/backend/router.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/ops/cluster/hsm_objects.h"
#include "server/service/ops/operations.h"

#define AUDITED_NAME_SIZE 129

Kmw__HsmObject__Kind km_hsm_object_kind(struct km_service *service, const Kmw__HsmObject *object,
                                        uint32_t min_age_s)
{
    Kml__CreationMark now = km_hsm_current_mark(service);
    Kml__CreationMark mark;
    enum km_creator creator = km_creator_of(service->conf.cluster, object, &mark);

    if (creator == KM_CREATOR_RESERVED)
        return KMW__HSM_OBJECT__KIND__RESERVED;
    if (creator == KM_CREATOR_TRANSPORT)
        return KMW__HSM_OBJECT__KIND__TRANSPORT;
    if (object->id.len == KM_ID_LEN && object->class_ != CKO_CERTIFICATE &&
        km_service_has_object(service, object->id.data))
        return KMW__HSM_OBJECT__KIND__RECORDED;
    if (creator == KM_CREATOR_FOREIGN)
        return KMW__HSM_OBJECT__KIND__FOREIGN;

    if (mark.history == 0 || mark.history != now.history)
        return KMW__HSM_OBJECT__KIND__OTHER_HISTORY;

    bool is_ahead_of_store = mark.index > now.index;
    bool is_too_young = min_age_s > 0 && mark.time_s + min_age_s > now.time_s;
    if (is_ahead_of_store || is_too_young)
        return KMW__HSM_OBJECT__KIND__RECENT;

    return KMW__HSM_OBJECT__KIND__ORPHAN;
}

enum km_flow km_call_name_hsm_object(struct km_call *call, const Kmw__HsmObject *object)
{
    if (!object)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the request names no HSM object");

    char *id = km_call_alloc(call, AUDITED_NAME_SIZE, 1);
    char *label = km_call_alloc(call, AUDITED_NAME_SIZE, 1);
    KM_CHECK_MEMORY(call, id && label);

    if (object->cka_label.len > 0)
        snprintf(label, AUDITED_NAME_SIZE, "%.*s", (int)object->cka_label.len,
                 (const char *)object->cka_label.data);
    km_call_audit_text(call, "hsm_id",
                       km_hex_encode(object->id.data, object->id.len, id, AUDITED_NAME_SIZE));
    km_call_audit_text(call, "hsm_label", label);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_call_require_hsm(struct km_call *call)
{
    if (km_router_hsm(call->service->backend))
        return KM_FLOW_CONTINUE;
    return km_call_rv(
        call, CKR_FUNCTION_FAILED,
        "this server has no HSM; restart it with an [hsm] section (docs/reference/hsm.md)");
}

enum km_flow km_call_local_hsm_result(struct km_call *call, enum km_backend_result result,
                                      struct km_error *error)
{
    if (result == KM_BE_UNAVAILABLE || result == KM_BE_RETRY_OTHER)
        return km_call_busy(call, error->reason);

    error->rv = CKR_FUNCTION_FAILED;
    return km_call_backend(call, result, error);
}

/* --- list --- */

static enum km_flow execute_list(struct km_call *call)
{
    struct km_error error = {0};
    const Kmw__HsmList *in = call->in->hsm_list;
    struct km_backend *hsm = km_router_hsm(call->service->backend);
    Kmw__HsmListReply *page = NULL;

    KM_STEP(km_call_require_hsm(call));
    KM_STEP(km_call_local_hsm_result(
        call, km_hsm_list(hsm, in->after, &call->arena.allocator, &page, &error), &error));

    for (size_t i = 0; i < page->n_objects; i++)
        page->objects[i]->kind = km_hsm_object_kind(call->service, page->objects[i], in->min_age_s);

    return km_call_reply(call, &page->base);
}

KM_DEFINE_OP(km_op_hsm_list, km_effects_of_operation, .execute = execute_list);

/* --- remove --- */

static enum km_flow parse_remove(struct km_call *call)
{
    return km_call_name_hsm_object(call, call->in->hsm_remove->object);
}

static enum km_flow require_orphan(struct km_call *call)
{
    const Kmw__HsmRemove *in = call->in->hsm_remove;

    KM_STEP(km_call_sync(call));
    if (km_hsm_object_kind(call->service, in->object, in->min_age_s) ==
        KMW__HSM_OBJECT__KIND__ORPHAN)
        return KM_FLOW_CONTINUE;

    return km_call_rv(call, CKR_ACTION_PROHIBITED, "the object is not an orphan");
}

/* On KM_FLOW_CONTINUE, the key has no record and can never get one. */
static enum km_flow prove_orphan(struct km_call *call, const Kml__CreationMark *mark)
{
    Kml__CreationFence fence = KML__CREATION_FENCE__INIT;

    KM_STEP(require_orphan(call));

    fence.index = mark->index;
    KM_STEP(km_change_require(call, &fence.base));

    return require_orphan(call); /* the record may have been committed before the fence */
}

static enum km_flow execute_remove(struct km_call *call)
{
    struct km_error error = {0};
    Kmw__HsmObject *object = call->in->hsm_remove->object;
    Kml__CreationMark mark;

    KM_STEP(km_call_require_hsm(call));
    if (km_creator_of(call->service->conf.cluster, object, &mark) == KM_CREATOR_TRANSPORT)
        KM_STEP(km_call_audit_proposal(call, NULL));
    else
        KM_STEP(prove_orphan(call, &mark));

    KM_STEP(km_call_local_hsm_result(
        call, km_hsm_remove(km_router_hsm(call->service->backend), object, &error), &error));
    call->outcome.is_committed = true;
    return km_call_done(call);
}

KM_DEFINE_OP(km_op_hsm_remove, km_effects_of_operation, .parse = parse_remove,
             .execute = execute_remove);
