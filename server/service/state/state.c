/* SPDX-License-Identifier: Apache-2.0
 *
 * Gives requests, background jobs and monitoring access to the state of the service, and combines
 * the states of the server's parts into one health status. A health check may wait only for the key
 * process. Any thread.
 */
#include "server/service/state/state.h"

#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/state/issuer_keys.h"
#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"
#include "server/store/store_review.h"

const struct km_member *km_members_find(const struct km_members *members, uint64_t id)
{
    for (size_t i = 0; i < members->status.n_members; i++)
        if (members->list[i].id == id)
            return &members->list[i];
    return NULL;
}

unsigned km_members_voters(const struct km_members *members)
{
    unsigned n = 0;

    for (size_t i = 0; i < members->status.n_members; i++)
        n += members->list[i].role == RAFT_VOTER;
    return n;
}

const struct km_policies *km_service_policies(struct km_service *service)
{
    return km_policy_cache_get(service, NULL);
}

uint64_t km_service_rate_limited(const struct km_service *service)
{
    return service->n_rate_limited;
}

struct km_alert_queue *km_service_alert_queue(const struct km_service *service)
{
    return service->alert_queue;
}

void km_service_collect_issuers(struct km_service *service, struct km_samples *out)
{
    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);

    if (policies)
        km_issuer_keys_collect(service->issuer_keys, policies->enforced, out);
}

void km_service_evict_key(struct km_service *service, const struct km_object *object)
{
    Kml__Object record = km_object_record(object);

    km_backend_evict(service->backend, &record);
}

Kml__Metadata *km_stored_metadata(const struct km_object *object)
{
    return kml__metadata__unpack(NULL, object->metadata_len, object->metadata);
}

bool km_service_has_object(const struct km_service *service, const uint8_t id[KM_ID_LEN])
{
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *object = km_store_object(service->store, id);

    return object != NULL;
}

bool km_service_is_key_revoked(void *store, const char *who, const uint8_t *key)
{
    return km_store_is_revoked(store, who, key);
}

enum km_err km_service_propose(struct km_service *service, Kml__Command *command,
                               unsigned timeout_ms, Kml__Result **ret)
{
    uint64_t index;

    command->version = KM_LOG_VERSION;
    Kml__Command *copy = km_message_dup(&command->base);
    if (!copy)
        return KM_ERR_NOMEM;

    return km_replica_change(service->replica, copy, timeout_ms, &index, ret);
}

/* --- health --- */

bool km_service_is_operational(struct km_service *service, struct km_error *error)
{
    if (!km_master_keys_update(service->master_keys, error))
        return false;
    if (!km_replica_check_clock(service->replica, error))
        return false;

    if (!service->is_backend_up) {
        km_error_set(error, "this server's back end is unavailable");
        return false;
    }

    return true;
}

static bool is_hsm_up(struct km_backend *hsm, struct km_error *error)
{
    struct km_hsm_status status;

    km_hsm_status(hsm, &status);
    if (status.state == KM_HSM_UP)
        return true;

    km_error_set(error, "this server serves only keys outside HSMs: its HSM is %s%s%s",
                 km_hsm_state_name(status.state), status.problem.cause[0] != '\0' ? ": " : "",
                 KM_ERROR_TEXT(&status.problem));
    return false;
}

static bool is_open(struct km_store *store, struct km_error *error)
{
    if (km_store_review_stage(store) == KM_REVIEW_NONE)
        return true;

    km_error_set(error, KM_REVIEW_PENDING);
    return false;
}

bool km_service_is_healthy(struct km_service *service, struct km_error *error)
{
    struct km_backend *hsm = km_router_hsm(service->backend);

    /* The lease comes first: the other checks compare with a state that may be out of date. */
    if (!km_replica_has_lease(service->replica)) {
        km_replica_explain_no_lease(service->replica, error);
        return false;
    }

    return km_service_is_operational(service, error) &&
           km_audit_admits(service->audit, KM_AUDIT_APPLICATION, error) &&
           is_open(service->store, error) && (!hsm || is_hsm_up(hsm, error));
}
