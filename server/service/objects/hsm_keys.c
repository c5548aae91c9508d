/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the HSMs consistent with the log. A new key must work on enough HSMs before its record
 * is written. In native mode, a key whose record was refused or destroyed is removed from this
 * server's HSM. Runs on threads that may block.
 */
#include "server/service/objects/hsm_keys.h"

#include "common/util/clock.h"
#include "common/util/log_limiter.h"
#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/hsm_record.h"
#include "server/backend/router.h"
#include "common/object/metadata.h"
#include "server/service/call/call.h"
#include "server/service/call/memory.h"
#include "server/service/call/progress.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"
#include "server/store/store_trash.h"
#include "server/util/fair_share.h"

#include <stdlib.h>
#include <string.h>

/* The key is already generated, so it is worth waiting for an HSM that is only busy. */
static bool should_check_again(struct km_call *call)
{
    if (km_call_should_retry(call))
        return true;
    return call->progress.is_tracked && km_call_may_wait(call) &&
           km_peer_check_load(call->service->peer_checker, 0).n_busy > 0;
}

struct km_hsm_rule km_hsm_rule_of(const struct km_service *service)
{
    struct km_backend *hsm = km_router_hsm(service->backend);
    struct km_hsm_status status = {0};

    if (hsm)
        km_hsm_status(hsm, &status);
    return (struct km_hsm_rule){
        .min_hsms = service->conf.min_hsms,
        .refuses_sharing = service->conf.refuses_sharing,
        .partition = km_hsm_partition(status.label, status.serial, service->conf.server_name),
    };
}

static enum km_flow check_on_other_hsms(struct km_call *call, const Kml__Object *record)
{
    const struct km_hsm_rule rule = km_hsm_rule_of(call->service);
    struct km_key_check check;
    ProtobufCBinaryData packed;

    /* Ask again only if some HSM has failed without refusing the key. */
    KM_STEP(km_call_encode(call, &record->base, &packed));
    do
        km_peer_check_key(call->service->peer_checker, &packed, &rule,
                          km_call_left_ms(call) / 4 * 3, &check);
    while (!check.is_enough && check.unable > check.refusing && should_check_again(call));

    if (check.is_enough)
        return KM_FLOW_CONTINUE;

    km_error_amend(&check.error, "the new key works on %u of the %u HSMs required (min_hsms): %s",
                   check.hsms.n, rule.min_hsms, check.error.cause);
    if (check.refusing == check.unable)
        return km_call_error(call, CKR_FUNCTION_FAILED, &check.error);
    return km_call_busy(call, KM_ERROR_TEXT(&check.error));
}

/* A key that no other HSM can use would be lost with this one. If no other server has an HSM,
 * the check passes, and the HSM status shows that. */
enum km_flow km_hsm_check_new(struct km_call *call, const Kml__ObjectCreate *body)
{
    if (!call->service->peer_checker || call->service->conf.min_hsms <= 1)
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < body->n_objects; i++)
        if (km_seal_is_hsm(&body->objects[i]->seal))
            KM_STEP(check_on_other_hsms(call, body->objects[i]));
    return KM_FLOW_CONTINUE;
}

/* --- the holders of adopted keys --- */

enum km_holding km_hsm_holding(struct km_call *call, const struct km_member *member,
                               const Kml__Object *record)
{
    struct km_service *service = call->service;
    struct km_backend *hsm = km_router_hsm(service->backend);
    struct km_error error = {0};

    if (member->id == service->conf.server_id)
        return hsm && km_hsm_check_key(hsm, record, &error) == KM_BE_OK ? KM_HOLDING_YES
                                                                        : KM_HOLDING_NO;

    KM_CLEANUP(km_freep) uint8_t *packed = malloc(kml__object__get_packed_size(record));
    if (!packed)
        return KM_HOLDING_UNKNOWN;

    const ProtobufCBinaryData bytes = km_bytes(packed, kml__object__pack(record, packed));
    return km_peer_check_holding(service->peer_checker, member, &bytes);
}

struct copy_count {
    struct km_call *call;
    const struct km_members *members;
    const struct km_member *leaving;
    int64_t reserve_ms; /* of the call's time, for the reply */
    Kmw__HsmLastCopies *out;
};

/* A km_visit_fn. */
static bool count_if_last_copy(void *arg, const struct km_object *object)
{
    struct copy_count *count = arg;
    const Kml__Object record = km_object_record(object);

    if (!km_hsm_is_adopted(&record))
        return true;

    count->out->is_incomplete = km_call_left_ms(count->call) < count->reserve_ms;
    if (count->out->is_incomplete)
        return false;

    for (size_t i = 0; i < count->members->status.n_members; i++) {
        const struct km_member *member = &count->members->list[i];

        if (member != count->leaving &&
            km_hsm_holding(count->call, member, &record) == KM_HOLDING_YES)
            return true;
    }

    if (km_hsm_holding(count->call, count->leaving, &record) == KM_HOLDING_YES)
        count->out->n_held++;
    else
        count->out->n_missing++;
    return true;
}

enum km_flow km_hsm_count_last_copies(struct km_call *call, const struct km_members *members,
                                      uint64_t leaving, Kmw__HsmLastCopies *ret)
{
    struct copy_count count = {
        .call = call,
        .members = members,
        .leaving = km_members_find(members, leaving),
        .reserve_ms = km_call_left_ms(call) / 4,
        .out = ret,
    };

    if (count.leaving && km_store_count_hsm_only_keys(call->service->store) > 0)
        KM_CHECK_MEMORY(call,
                        km_store_walk(call->service->store, count_if_last_copy, &count) == KM_OK);
    return KM_FLOW_CONTINUE;
}

/* --- sessions --- */

enum km_flow km_hsm_session_acquire(struct km_call *call, size_t *ret_n)
{
    struct km_service *service = call->service;

    *ret_n = service->conf.hsm_threads > 0 && km_call_has_hsm_key(call);
    if (*ret_n == 0 ||
        km_fair_share_acquire_wait(service->hsm_sessions, call->identity, 1, km_call_left_ms(call)))
        return KM_FLOW_CONTINUE;

    return km_call_busy(
        call, "this identity's share of the HSM's sessions is in use; send fewer requests at once");
}

void km_hsm_session_release(struct km_call *call, size_t n)
{
    if (n > 0)
        km_fair_share_release(call->service->hsm_sessions, call->identity, n);
}

/* --- native keys without a record --- */

static void destroy_key(struct km_service *service, const Kml__Object *object)
{
    struct km_error error = {0};
    struct km_backend *hsm = km_router_hsm(service->backend);
    if (hsm && km_hsm_destroy(hsm, object, &error) != KM_BE_OK)
        KM_LOG_LIMITED(KM_LOG_WARN,
                       "an unused key may stay in this server's HSM until `keymoot hsm orphans "
                       "--destroy`: %s",
                       KM_ERROR_TEXT(&error));
}

void km_hsm_destroy_removed(struct km_service *service, const struct km_object *object)
{
    Kml__Object record = km_object_record(object);

    if (!km_store_has_record(service->store, object->id))
        destroy_key(service, &record);
}

/* A key that failed to return from the trash is still there. */
static bool is_committed(struct km_service *service, const Kml__Object *object,
                         const ProtobufCBinaryData *ids, size_t n_ids)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(object);

    /* Keep a key that cannot be identified. */
    bool is_committed = !metadata || km_store_has_record(service->store, metadata->id.data);

    for (size_t i = 0; i < n_ids && !is_committed; i++)
        is_committed = km_bytes_equal(ids[i], metadata->id);
    return is_committed;
}

void km_hsm_discard_uncommitted(struct km_service *service, const Kml__ObjectCreate *body,
                                const ProtobufCBinaryData *ids, size_t n_ids)
{
    for (size_t i = 0; i < body->n_objects; i++)
        if (km_seal_is_hsm(&body->objects[i]->seal) &&
            !is_committed(service, body->objects[i], ids, n_ids))
            destroy_key(service, body->objects[i]);
}

Kml__CreationMark km_hsm_current_mark(struct km_service *service)
{
    Kml__CreationMark mark = KML__CREATION_MARK__INIT;
    uint8_t history[KM_ID_LEN] = {0};

    km_store_history(service->store, history);
    for (size_t i = 0; i < sizeof(mark.history); i++)
        mark.history = mark.history << 8 | history[i];

    mark.index = km_store_index(service->store);
    mark.time_s = km_utc_ms() / 1000;
    return mark;
}

enum km_err km_hsm_mark_draft(struct km_service *service, Kml__Metadata *metadata)
{
    if (!service->conf.hsm_mode || strcmp(service->conf.hsm_mode, "native") != 0)
        return KM_OK;

    metadata->mark = malloc(sizeof(*metadata->mark));
    if (!metadata->mark)
        return KM_ERR_NOMEM;

    *metadata->mark = km_hsm_current_mark(service);
    return KM_OK;
}
