/* SPDX-License-Identifier: Apache-2.0
 *
 * Gives requests and background jobs access to the state of the service. Any thread.
 */
#include "server/service/state/state.h"

#include "common/wire/message.h"
#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"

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

void km_service_evict_key(struct km_service *service, const struct km_object *object)
{
    Kml__Object record = km_object_record(object);

    service->backend->ops->evict(service->backend, &record);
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
