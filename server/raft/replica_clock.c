/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster's time of day. Every message carries its sender's clock, and all members exchange one
 * at least once a second. Each server takes the largest group of clocks that agree and uses its
 * median. Between groups of equal size, as with two servers, the one closest to the time in the log
 * wins: that is the clock that did not jump, and both sides choose the same.
 *
 * Clocks are kept as offsets from this machine's CLOCK_BOOTTIME, so a jump of the local time of day
 * affects no decision. No lease is measured with it, but callers' estimates of it show whether this
 * machine was paused. The event loop thread writes; any thread reads.
 */
#include "common/util/array.h"
#include "server/raft/replica_private.h"

#include "common/util/clock.h"
#include "common/util/log_limiter.h"

#include <inttypes.h>
#include <stdlib.h>
#include <sys/param.h>

#define SAMPLE_AGE_MAX_US 10000000
#define HAND_OVER_MS 5000 /* the timeout of a transfer of leadership, and the time between two */

/* Hysteresis: a clock at the limit must not change its state with every message. */
#define RECOVERED_MS (KM_CLOCK_TOLERANCE_MS * 9 / 10)

/* A group of clocks that agree within KM_CLOCK_TOLERANCE_MS. */
struct group {
    size_t size;
    uint64_t median_ms;
};

static uint64_t distance(uint64_t a, uint64_t b)
{
    return a > b ? a - b : b - a;
}

static struct group group_from(const uint64_t *clocks, size_t n)
{
    size_t size = 1;

    while (size < n && clocks[size] - clocks[0] <= KM_CLOCK_TOLERANCE_MS)
        size++;
    return (struct group){size, clocks[(size - 1) / 2]};
}

static struct group choose_group(uint64_t *clocks, size_t n, uint64_t log_ms)
{
    struct group best = {0};

    qsort(clocks, n, sizeof(*clocks), km_compare_u64);
    for (size_t i = 0; i < n; i++) {
        struct group group = group_from(clocks + i, n - i);
        bool is_closer = distance(group.median_ms, log_ms) < distance(best.median_ms, log_ms);

        if (group.size > best.size || (group.size == best.size && is_closer))
            best = group;
    }

    return best;
}

static void check_local_clock(struct km_replica *replica, uint64_t own_ms, uint64_t cluster_ms)
{
    uint64_t error_ms = distance(own_ms, cluster_ms);
    bool was_wrong = atomic_load(&replica->is_clock_wrong);
    bool is_wrong = error_ms > (was_wrong ? RECOVERED_MS : KM_CLOCK_TOLERANCE_MS);

    if (is_wrong && !was_wrong)
        km_log(KM_LOG_ERROR,
               "this server's clock is %" PRIu64 " s %s the cluster's; it serves no requests until "
               "the system time is corrected",
               error_ms / 1000, own_ms > cluster_ms ? "ahead of" : "behind");
    if (was_wrong && !is_wrong)
        km_log(KM_LOG_WARN, "this server's clock agrees with the cluster's again");
    atomic_store(&replica->is_clock_wrong, is_wrong);
}

void km_replica_note_peer_clocks(struct km_replica *replica, struct km_replica_peer *peer,
                                 const struct km_peer_header *header, uint64_t now_us)
{
    uint64_t lost_us =
        km_lease_compare_clock(&replica->lease, &peer->clock, header->stamp_us, now_us);

    peer->clock_offset_ms = header->utc_ms - now_us / 1000;
    if (lost_us != 0)
        KM_LOG_LIMITED(KM_LOG_WARN,
                       "raft: the clock of server %" PRIu64 " has gained %" PRIu64 " ms on this "
                       "one; this machine may have been paused, so it waits for a new lease",
                       peer->id, lost_us / 1000);
}

void km_replica_update_clock(struct km_replica *replica)
{
    uint64_t boot_ms = km_replica_now_us(replica) / 1000;
    uint64_t own_ms = replica->platform->utc_ms(replica->platform);
    uint64_t clocks[KM_REPLICA_PEERS_MAX + 1] = {own_ms};
    size_t n = 1;

    for (size_t i = 0; i < replica->n_peers; i++)
        if (km_replica_has_heard(replica, &replica->peers[i], SAMPLE_AGE_MAX_US))
            clocks[n++] = boot_ms + replica->peers[i].clock_offset_ms;

    struct group agreed = choose_group(clocks, n, km_store_time_ms(replica->store));

    /* A server whose clock jumps beyond the certificates' validity stays connected, so that it can
     * hand over leadership and report the cause. One member alone never sets the time for TLS. */
    km_certificate_time_set(agreed.size > 1 ? agreed.median_ms : 0);

    /* A partitioned server serves until its lease expires. It keeps the last agreed time. */
    if (n > 1 || raft_state(replica->raft) == RAFT_LEADER || !replica->is_started)
        atomic_store(&replica->clock_offset_ms, agreed.median_ms - boot_ms);

    /* A tie between clocks cannot be resolved until the log has been applied. */
    if (km_lease_was_granted(&replica->lease))
        check_local_clock(replica, own_ms, boot_ms + atomic_load(&replica->clock_offset_ms));
}

static bool may_lead(const struct km_replica *replica, const struct km_replica_peer *peer)
{
    uint64_t peer_ms = km_replica_now_us(replica) / 1000 + peer->clock_offset_ms;

    return km_replica_is_peer_up(replica, peer) &&
           distance(peer_ms, km_replica_time_ms(replica)) <= RECOVERED_MS;
}

/* Returns the voter with a correct clock that has applied the most entries, or NULL. */
static const struct km_replica_peer *choose_successor(struct km_replica *replica)
{
    const struct raft_configuration *configuration = km_raft_configuration(replica->raft);
    const struct km_replica_peer *best = NULL;

    for (unsigned i = 0; i < configuration->n; i++) {
        const struct raft_server *server = &configuration->servers[i];
        const struct km_replica_peer *peer = km_replica_peer(replica, server->id);

        if (peer && server->role == RAFT_VOTER && may_lead(replica, peer) &&
            (!best || peer->applied > best->applied))
            best = peer;
    }

    return best;
}

static void on_handed_over(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    (void)arg;
    (void)index;
    (void)result;
    if (err)
        km_log(KM_LOG_WARN, "cannot hand over leadership: %s", km_err_text(err));
}

void km_replica_step_aside(struct km_replica *replica)
{
    uint64_t now_us = km_replica_now_us(replica);

    if (!atomic_load(&replica->is_clock_wrong) || !km_replica_is_leader(replica))
        return;
    if (now_us < replica->step_aside_us || !TAILQ_EMPTY(&replica->changes))
        return;

    const struct km_replica_peer *successor = choose_successor(replica);
    if (!successor)
        return;

    km_log(KM_LOG_WARN, "handing over leadership to server %" PRIu64 ", whose clock is correct",
           successor->id);
    replica->step_aside_us = now_us + HAND_OVER_MS * 1000;
    km_member_change(replica, KM_MEMBER_LEAD, successor->id, "", HAND_OVER_MS, on_handed_over,
                     NULL);
}

uint64_t km_replica_time_ms(const struct km_replica *replica)
{
    return km_replica_now_us(replica) / 1000 + atomic_load(&replica->clock_offset_ms);
}

bool km_replica_is_time_settled(const struct km_replica *replica)
{
    uint64_t void_us = atomic_load(&replica->lease.void_us);

    return void_us == 0 || km_replica_now_us(replica) > void_us + 2 * KM_WATERMARK_INTERVAL_US;
}

static uint64_t caller_lead_us(const struct km_replica *replica, uint64_t caller_ms,
                               uint64_t now_us)
{
    uint64_t own_ms = now_us / 1000 + atomic_load(&replica->clock_offset_ms);

    return caller_ms <= own_ms ? 0 : 1000 * MIN(caller_ms - own_ms, KM_LEASE_MAX_MS);
}

bool km_replica_lease_covers(const struct km_replica *replica, uint64_t caller_ms)
{
    uint64_t now_us = km_replica_now_us(replica);
    uint64_t lead_us = caller_lead_us(replica, caller_ms, now_us);

    return lead_us == 0 || km_lease_covers_caller(&replica->lease, lead_us, now_us);
}

bool km_replica_read_covers(const struct km_replica *replica, uint64_t caller_ms)
{
    uint64_t lead_us = caller_lead_us(replica, caller_ms, km_replica_now_us(replica));

    return km_lease_covers_read(&replica->lease, lead_us);
}

bool km_replica_check_clock(const struct km_replica *replica, struct km_error *error)
{
    if (!atomic_load(&replica->is_clock_wrong))
        return true;

    km_error_set(error,
                 "this server's clock differs from the cluster's by a minute or more" KM_REMEDY
                 "correct the system time");
    return false;
}
