/* SPDX-License-Identifier: Apache-2.0
 *
 * A bounded queue of newly seen certificates, under one lock. Any thread.
 */
#include "server/service/state/sightings.h"

#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define QUEUE_MAX 64
#define PROPOSAL_TIMEOUT_MS 2000

struct km_sightings {
    pthread_mutex_t lock;
    struct km_identity queue[QUEUE_MAX];
    size_t n;
};

struct km_sightings *km_sightings_new(void)
{
    struct km_sightings *sightings = calloc(1, sizeof(*sightings));

    if (sightings)
        pthread_mutex_init(&sightings->lock, NULL);
    return sightings;
}

void km_sightings_free(struct km_sightings *sightings)
{
    if (sightings)
        pthread_mutex_destroy(&sightings->lock);
    free(sightings);
}

static Kml__Sighting sighting_of(const struct km_identity *identity,
                                 Kml__Credential *ret_credential)
{
    Kml__Sighting sighting = KML__SIGHTING__INIT;

    *ret_credential = km_credential_of(identity);
    sighting.credential = ret_credential;
    sighting.serial = (char *)identity->serial;
    sighting.not_before_s = (uint64_t)MAX(identity->not_before, 0);
    sighting.not_after_s = (uint64_t)identity->not_after;
    return sighting;
}

static bool is_new(struct km_service *service, const struct km_identity *identity)
{
    Kml__Credential credential;
    Kml__Sighting sighting = sighting_of(identity, &credential);

    return km_store_is_sighting_new(service->store, &sighting);
}

void km_sightings_note(struct km_service *service, const struct km_identity *identity)
{
    struct km_sightings *sightings = service->sightings;
    size_t i = 0;

    if (identity->role == KM_ROLE_SERVER || identity->not_after == 0 || !is_new(service, identity))
        return;

    pthread_mutex_lock(&sightings->lock);
    while (i < sightings->n && strcmp(sightings->queue[i].serial, identity->serial) != 0)
        i++;
    if (i == sightings->n && i < QUEUE_MAX)
        sightings->queue[sightings->n++] = *identity;
    pthread_mutex_unlock(&sightings->lock);
}

void km_service_record_sightings(struct km_service *service)
{
    struct km_sightings *queued = service->sightings;
    struct km_identity identities[QUEUE_MAX];
    Kml__Credential credentials[QUEUE_MAX];
    Kml__Sighting sightings[QUEUE_MAX];
    Kml__Sighting *pointers[QUEUE_MAX];
    Kml__IdentitySeen body = KML__IDENTITY_SEEN__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    Kml__Result *result = NULL;

    if (!km_replica_has_lease(service->replica))
        return;

    pthread_mutex_lock(&queued->lock);
    size_t n = queued->n;
    memcpy(identities, queued->queue, n * sizeof(identities[0]));
    queued->n = 0;
    pthread_mutex_unlock(&queued->lock);

    for (size_t i = 0; i < n; i++) {
        sightings[i] = sighting_of(&identities[i], &credentials[i]);
        if (km_store_is_sighting_new(service->store, &sightings[i]))
            pointers[body.n_sightings++] = &sightings[i];
    }

    body.sightings = pointers;
    command.body_case = KML__COMMAND__BODY_IDENTITY_SEEN;
    command.identity_seen = &body;

    /* After a failure, the next request with each certificate queues it again. */
    if (body.n_sightings > 0 &&
        km_service_propose(service, &command, PROPOSAL_TIMEOUT_MS, &result) == KM_OK)
        kml__result__free_unpacked(result, NULL);
}
