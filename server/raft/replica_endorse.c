/* SPDX-License-Identifier: Apache-2.0
 *
 * Relays a client's check for removed servers. A new connection to a distant member costs the
 * client four round trips, whereas the link to that member is open already. The member signs its
 * answer together with the client's nonce, so the client relies neither on this server nor on a
 * clock. If anything here fails, the client asks the members itself.
 *
 * Runs on the event loop, except for km_replica_collect_endorsements.
 */
#include "server/raft/replica_private.h"

#include "common/util/clock.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "server/util/thread.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* Any client can cause signatures, so they get only a part of the event loop's time. */
#define TIME_SHARE_DIVISOR 10
#define BURST_US 20000

#define ENDORSEMENT_LEN_MAX 65536

/* Lives on the stack of the waiting thread, and is protected by the replica's lock. */
struct km_endorsement_request {
    LIST_ENTRY(km_endorsement_request) link;
    pthread_cond_t changed;
    const uint8_t *nonce;
    uint64_t id; /* 0 until it has been sent */
    ProtobufCAllocator *allocator;
    ProtobufCBinaryData *endorsements;
    size_t n;
    size_t n_wanted;
};

/* --- the member that is asked --- */

static ProtobufCBinaryData endorse(struct km_replica *replica, const uint8_t *nonce)
{
    const Kml__ClusterState *cluster = replica->keys.cluster;
    KM_CLEANUP(km_freep)
    ProtobufCBinaryData *notices = calloc(cluster->n_servers + 1, sizeof(*notices));
    struct km_endorsed endorsed = {
        .nonce = nonce, .history = km_replica_history_tag(replica), .notices = notices};

    if (!notices)
        return (ProtobufCBinaryData){0};

    for (size_t i = 0; i < cluster->n_servers; i++)
        if (cluster->servers[i]->notice.len > 0)
            notices[endorsed.n_notices++] = cluster->servers[i]->notice;

    return km_endorsement_sign(replica->link->ops->get_tls(replica->link), &endorsed);
}

void km_endorsements_on_request(struct km_replica *replica, uint64_t from,
                                const struct km_peer_control *control)
{
    uint64_t start_us = km_replica_now_us(replica);

    /* A notice waits for all leases, so only a server with a lease is certain to have them all. */
    if (!km_replica_has_lease(replica) || !replica->link->ops->get_tls ||
        control->len != KM_ENDORSEMENT_NONCE_LEN ||
        replica->endorsing_paid_us > start_us + TIME_SHARE_DIVISOR * BURST_US)
        return;

    ProtobufCBinaryData packed = endorse(replica, control->bytes);
    struct km_peer_control reply = {.id = control->id, .bytes = packed.data, .len = packed.len};

    if (packed.data)
        km_replica_send_control(replica, from, KM_PEER_ENDORSE_REPLY, &reply);
    free(packed.data);

    /* A longer time means that the process was suspended. */
    uint64_t spent_us = km_replica_now_us(replica) - start_us;
    replica->endorsing_paid_us =
        MAX(replica->endorsing_paid_us, start_us) + TIME_SHARE_DIVISOR * MIN(spent_us, BURST_US);
}

/* --- the server that relays --- */

/* The caller holds the lock. */
static struct km_endorsement_request *find_request(struct km_replica *replica, uint64_t id)
{
    struct km_endorsement_request *request = LIST_FIRST(&replica->endorsement_requests);

    while (request && request->id != id)
        request = LIST_NEXT(request, link);
    return request;
}

void km_endorsements_run(struct km_replica *replica)
{
    for (;;) {
        uint8_t nonce[KM_ENDORSEMENT_NONCE_LEN];
        struct km_peer_control control = {.bytes = nonce, .len = sizeof(nonce)};

        pthread_mutex_lock(&replica->lock);
        struct km_endorsement_request *request = find_request(replica, 0 /* not sent */);
        if (request) {
            control.id = request->id = ++replica->next_id;
            memcpy(nonce, request->nonce, sizeof(nonce));
        }

        pthread_mutex_unlock(&replica->lock);
        if (control.id == 0)
            return;

        for (size_t i = 0; i < replica->n_peers; i++)
            if (replica->peers[i].is_up && km_replica_is_member(replica, replica->peers[i].id))
                km_replica_send_control(replica, replica->peers[i].id, KM_PEER_ENDORSE, &control);
    }
}

void km_endorsements_on_reply(struct km_replica *replica, uint64_t from,
                              const struct km_peer_control *control)
{
    uint8_t *copy = NULL;

    (void)from;
    if (control->len == 0 || control->len > ENDORSEMENT_LEN_MAX)
        return;

    pthread_mutex_lock(&replica->lock);
    struct km_endorsement_request *request = find_request(replica, control->id);
    if (request && request->n < request->n_wanted)
        copy = request->allocator->alloc(request->allocator->allocator_data, control->len);

    if (copy) {
        memcpy(copy, control->bytes, control->len);
        request->endorsements[request->n++] = km_bytes(copy, control->len);
        pthread_cond_signal(&request->changed);
    }

    pthread_mutex_unlock(&replica->lock);
}

size_t km_replica_collect_endorsements(struct km_replica *replica, const uint8_t *nonce,
                                       size_t n_wanted, unsigned timeout_ms,
                                       ProtobufCAllocator *allocator, ProtobufCBinaryData *ret)
{
    struct km_endorsement_request request = {
        .nonce = nonce, .allocator = allocator, .endorsements = ret, .n_wanted = n_wanted};
    struct timespec end = km_clock_after(CLOCK_MONOTONIC, timeout_ms);

    km_cond_init_monotonic(&request.changed);
    pthread_mutex_lock(&replica->lock);
    LIST_INSERT_HEAD(&replica->endorsement_requests, &request, link);
    if (!replica->is_inbox_closed)
        replica->platform->wake(replica->platform);

    while (request.n < n_wanted &&
           pthread_cond_timedwait(&request.changed, &replica->lock, &end) == 0)
        continue;

    LIST_REMOVE(&request, link);
    pthread_mutex_unlock(&replica->lock);
    pthread_cond_destroy(&request.changed);
    return request.n;
}
