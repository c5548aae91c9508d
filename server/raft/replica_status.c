/* SPDX-License-Identifier: Apache-2.0
 *
 * Reports the replica's status: the members and which of them this server can reach, whether it has
 * a quorum, why it has no lease, and whether a certificate is a member's. The event loop publishes
 * the status under the replica's lock, and any thread may read it.
 */
#include "server/raft/replica_private.h"

#include "common/util/log.h"
#include "common/wire/revocation.h"
#include "server/disk/disk_full.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define QUORUM_LOSS_DELAY_US 1000000                  /* a shorter loss of quorum is not reported */
#define SILENCE_MAX_US (3 * KM_WATERMARK_INTERVAL_US) /* between two servers that do not lead */

#define DISK_FULL "its disk is full; it resumes automatically when space is freed"

bool km_replica_has_heard(const struct km_replica *replica, const struct km_replica_peer *peer,
                          uint64_t within_us)
{
    return peer->heard_us != 0 && peer->heard_us + within_us > km_replica_now_us(replica);
}

bool km_replica_has_quorum(struct km_replica *replica)
{
    uint64_t election_us = 1000 * (uint64_t)replica->election_ms;
    uint64_t now_us = km_replica_now_us(replica);
    uint64_t leader = km_replica_leader(replica);

    if (!km_replica_has_lease(replica))
        return false;
    if (leader == replica->conf.id)
        return km_lease_confirmed_us(&replica->lease, now_us) + election_us > now_us;

    const struct km_replica_peer *peer = km_replica_peer(replica, leader);
    return peer && km_replica_has_heard(replica, peer, election_us);
}

/* Writes the reason why `peer` counts as down. If it has ever sent a message, its addresses are
 * correct. */
static void describe_down_peer(const struct km_replica_peer *peer, uint64_t now_us,
                               char ret[KM_LINK_REASON_MAX])
{
    if (peer->is_up && peer->has_no_space)
        snprintf(ret, KM_LINK_REASON_MAX, DISK_FULL);
    else if (peer->mismatch[0] != 0 && !peer->is_up)
        snprintf(ret, KM_LINK_REASON_MAX, "%s", peer->mismatch);
    else if (peer->down_reason[0] != 0 || !peer->is_up)
        snprintf(ret, KM_LINK_REASON_MAX, "%s", peer->down_reason);
    else if (peer->heard_us != 0)
        snprintf(ret, KM_LINK_REASON_MAX,
                 "connected, but silent for %llu s; the process is hung or the network is down",
                 (unsigned long long)((now_us - peer->heard_us) / 1000000));
    else
        snprintf(ret, KM_LINK_REASON_MAX,
                 "connected, but it does not connect back; check the addresses in its [members] "
                 "section");
}

/* A connection is not enough: the network may have dropped it silently, or it may lead to a new
 * server with a lost member's name and address. A leader gets replies to its heartbeats, whereas
 * the other members exchange only watermarks. */
bool km_replica_is_peer_up(const struct km_replica *replica, const struct km_replica_peer *peer)
{
    bool sends_heartbeats = replica->seen_state == RAFT_LEADER && !km_disk_is_full();

    if (peer->has_no_space)
        return false;
    if (km_replica_has_heard(replica, peer, (uint64_t)replica->election_ms * 1000))
        return true;

    return !sends_heartbeats && peer->is_up && km_replica_has_heard(replica, peer, SILENCE_MAX_US);
}

/* Returns the shortest recent measurement, because the others include retransmissions and pauses of
 * either process. Returns 0 if there is none. */
static uint32_t round_trip_us(const struct km_replica_peer *peer)
{
    uint32_t shortest_us = peer->round_trips_us[0];

    for (size_t i = 1; i < peer->n_round_trips && i < KM_REPLICA_ROUND_TRIPS; i++)
        shortest_us = MIN(shortest_us, peer->round_trips_us[i]);

    return shortest_us;
}

static uint64_t count_announcements(const Kml__ClusterState *cluster)
{
    uint64_t n = 0;

    for (size_t i = 0; i < cluster->n_servers; i++)
        n += (cluster->servers[i]->notice.len > 0) + (uint64_t)cluster->servers[i]->n_moves;
    return n;
}

void km_replica_publish(struct km_replica *replica)
{
    struct km_replica_status status = {
        .term = raft_current_term(replica->raft),
        .commit_index = raft_commit_index(replica->raft),
        .applied = raft_last_applied(replica->raft),
        .leader = km_replica_leader(replica),
        .is_started = replica->is_started,
        .has_quorum = km_replica_has_quorum(replica),
    };
    const struct raft_configuration *configuration =
        replica->is_started ? km_raft_configuration(replica->raft) : &replica->learned;
    uint64_t now_us = km_replica_now_us(replica);

    pthread_mutex_lock(&replica->lock);
    for (unsigned i = 0; i < configuration->n && status.n_members < KM_REPLICA_MEMBERS_MAX; i++) {
        const struct raft_server *server = &configuration->servers[i];
        struct km_member *member = &replica->status_members[status.n_members];
        const struct km_replica_peer *peer = km_replica_peer(replica, server->id);
        const char *address = km_server_address(replica->keys.cluster, server->id, server->address);
        bool is_self = server->id == replica->conf.id;

        if (km_member_unpack(address, member) != KM_OK)
            continue;

        member->id = server->id;
        member->role = server->role;
        member->is_leader = member->id == status.leader;

        member->is_up = is_self || (peer && km_replica_is_peer_up(replica, peer));
        if (!member->is_up && peer)
            describe_down_peer(peer, now_us, member->down_reason);

        if (is_self) {
            member->heard_us = now_us;
            member->applied = status.applied;
            member->feature_level = KM_FEATURE_LEVEL;
        } else if (peer) {
            member->heard_us = peer->heard_us;
            member->applied = peer->applied;
            member->round_trip_us = member->is_up ? round_trip_us(peer) : 0;
            member->feature_level = peer->feature_level;
        }

        km_member_keys_get_tls(replica, member->id, member->tls_key);
        status.n_members++;
    }

    km_member_keys_get_tls(replica, replica->conf.id, replica->keys.own_tls_key);
    replica->status = status;
    atomic_store(&replica->n_announcements, count_announcements(replica->keys.cluster));
    pthread_mutex_unlock(&replica->lock);
}

void km_replica_status(struct km_replica *replica, struct km_replica_status *ret,
                       struct km_member *ret_members, size_t max)
{
    pthread_mutex_lock(&replica->lock);
    *ret = replica->status;
    ret->n_members = MIN(ret->n_members, max);

    for (size_t i = 0; i < ret->n_members; i++)
        ret_members[i] = replica->status_members[i];
    pthread_mutex_unlock(&replica->lock);
    ret->applied = atomic_load(&replica->applied);
    ret->has_lease = km_replica_has_lease(replica);
}

uint64_t km_replica_history_tag(const struct km_replica *replica)
{
    return atomic_load(&replica->keys.history_tag);
}

uint64_t km_replica_members_version(const struct km_replica *replica)
{
    return km_replica_history_tag(replica) + atomic_load(&replica->members_index) +
           atomic_load(&replica->n_announcements);
}

Kml__ClusterState *km_replica_cluster(struct km_replica *replica, ProtobufCAllocator *allocator)
{
    pthread_mutex_lock(&replica->lock);
    uint8_t *packed = malloc(kml__cluster_state__get_packed_size(replica->keys.cluster) + 1);
    size_t len = packed ? kml__cluster_state__pack(replica->keys.cluster, packed) : 0;
    pthread_mutex_unlock(&replica->lock);

    Kml__ClusterState *copy = packed ? kml__cluster_state__unpack(allocator, len, packed) : NULL;
    free(packed);
    return copy;
}

static bool is_last_recorded_key(const Kml__ClusterState *cluster,
                                 const struct km_identity *identity)
{
    for (size_t i = 0; i < cluster->n_servers; i++) {
        const Kml__ServerRecord *record = cluster->servers[i];

        if (record->member_key.len > 0 && strcmp(record->name, identity->name) == 0 &&
            record->tls_keys.len >= KM_TLS_KEY_LEN &&
            memcmp(record->tls_keys.data, identity->tls_key, KM_TLS_KEY_LEN) == 0)
            return true;
    }

    return false;
}

bool km_replica_is_member_certificate(struct km_replica *replica,
                                      const struct km_identity *identity)
{
    pthread_mutex_lock(&replica->lock);
    bool is_found = memcmp(replica->keys.own_tls_key, identity->tls_key, KM_TLS_KEY_LEN) == 0;

    if (replica->status.n_members == 0) /* Raft has not started yet */
        is_found |= is_last_recorded_key(replica->keys.cluster, identity);

    for (size_t i = 0; i < replica->status.n_members && !is_found; i++) {
        const struct km_member *member = &replica->status_members[i];

        is_found = strcmp(member->name, identity->name) == 0 &&
                   memcmp(member->tls_key, identity->tls_key, KM_TLS_KEY_LEN) == 0;
    }

    pthread_mutex_unlock(&replica->lock);

    return is_found && !km_is_revoked(identity->name, identity->tls_key);
}

bool km_replica_lacks_majority(struct km_replica *replica, char *ret, size_t len)
{
    size_t n_voters = 0;
    size_t n_up = 0;
    size_t at = 0;

    if (len > 0)
        ret[0] = 0;
    pthread_mutex_lock(&replica->lock);

    for (size_t i = 0; i < replica->status.n_members; i++) {
        const struct km_member *member = &replica->status_members[i];

        if (member->role != RAFT_VOTER)
            continue;

        n_voters++;
        n_up += member->is_up;
        if (!member->is_up && at < len)
            at += (size_t)snprintf(ret + at, len - at, "%s%s", at > 0 ? ", " : "", member->name);
    }

    bool has_quorum = replica->status.has_quorum;
    pthread_mutex_unlock(&replica->lock);
    return n_voters > 0 && 2 * n_up <= n_voters && !has_quorum;
}

bool km_replica_has_lost_quorum(struct km_replica *replica)
{
    return replica->has_lost_quorum;
}

/* The caller holds the lock. Returns NULL if `id` is not a member. */
static const struct km_member *published_member(const struct km_replica *replica, uint64_t id)
{
    for (size_t i = 0; i < replica->status.n_members; i++)
        if (replica->status_members[i].id == id)
            return &replica->status_members[i];

    return NULL;
}

/* For a server that reaches a majority. The caller holds the lock. */
static void describe_missing_lease(const struct km_replica *replica, struct km_error *error)
{
    const bool has_waited = km_replica_now_us(replica) > replica->boot_end_us;
    const struct km_member *self = published_member(replica, replica->conf.id);
    const struct km_member *leader = published_member(replica, replica->status.leader);

    if (!replica->status.is_started && !has_waited)
        km_error_set(error, "it is starting");
    else if (!replica->status.is_started)
        km_error_set(
            error,
            "it is starting, and waits for replies from a majority" KM_REMEDY
            "if addresses have changed, list all servers under [members] in every server.conf");
    else if (!self && replica->status.leader == 0)
        km_error_set(error,
                     "it is not a member yet" KM_REMEDY "finish `keymoot cluster join` or `add`");
    else if (!self || self->role == RAFT_SPARE)
        km_error_set(error, "it is joining the cluster");
    else if (!leader)
        km_error_set(error, "no leader is elected, or the leader cannot reach this server");
    else if (leader == self)
        km_error_set(error, "it is the leader, and waits for a majority to confirm that");
    else if (!leader->is_up)
        km_error_set(error, "it has no contact with the leader, %s", leader->name);
    else if (leader->applied > self->applied)
        km_error_set(error, "it is catching up, %llu entries behind the leader",
                     (unsigned long long)(leader->applied - self->applied));
    else
        km_error_set(error, "it waits for a grant from the leader, %s (round trip %u ms)",
                     leader->name, leader->round_trip_us / 1000);
}

void km_replica_explain_no_lease(struct km_replica *replica, struct km_error *error)
{
    struct km_error cause = {0};
    char missing[120];

    if (km_disk_is_full()) {
        km_error_set(&cause, DISK_FULL);
    } else if (km_replica_lacks_majority(replica, missing, sizeof(missing))) {
        km_error_set(&cause, "the majority of the servers is lost: missing %s", missing);
    } else {
        pthread_mutex_lock(&replica->lock);
        describe_missing_lease(replica, &cause);
        pthread_mutex_unlock(&replica->lock);
    }

    km_error_set(error, "%s%s", km_replica_has_lease(replica) ? "" : "this server has no lease: ",
                 KM_ERROR_TEXT(&cause));
}

void km_replica_watch_quorum(struct km_replica *replica)
{
    char missing[256];
    uint64_t now_us = km_replica_now_us(replica);
    bool lacks_quorum = km_replica_lacks_majority(replica, missing, sizeof(missing));

    if (!lacks_quorum) {
        if (replica->has_lost_quorum)
            km_log(KM_LOG_INFO, "raft: quorum restored");
        replica->has_lost_quorum = false;
        replica->quorum_lost_us = 0;
    } else if (replica->quorum_lost_us == 0) {
        replica->quorum_lost_us = now_us;
    } else if (!replica->has_lost_quorum &&
               now_us > replica->quorum_lost_us + QUORUM_LOSS_DELAY_US) {
        km_log(KM_LOG_ERROR,
               "raft: quorum lost, missing %s: changes are refused, and keys can be used only "
               "until the lease expires",
               missing);
        replica->has_lost_quorum = true;
    }
}
