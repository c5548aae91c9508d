/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster's time of day. Every message carries its sender's clock, and all members exchange one
 * at least once a second. Each server takes the largest group of clocks that agree and uses its
 * median. Between groups of equal size, as with two servers, the one closest to the time in the log
 * wins: that is the clock that did not jump, and both sides choose the same.
 *
 * Clocks are kept as offsets from this machine's CLOCK_BOOTTIME, so a jump of the local time of day
 * affects no decision. Leases do not depend on any of this. The event loop thread writes; any
 * thread reads.
 */
#include "server/raft/replica_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"

#include <inttypes.h>
#include <stdlib.h>

#define SAMPLE_AGE_MAX_US 10000000

/* A group of clocks that agree within KM_CLOCK_TOLERANCE_MS. */
struct group {
    size_t size;
    uint64_t median_ms;
};

static uint64_t distance(uint64_t a, uint64_t b)
{
    return a > b ? a - b : b - a;
}

static int compare_clocks(const void *left, const void *right)
{
    uint64_t a = *(const uint64_t *)left;
    uint64_t b = *(const uint64_t *)right;

    return (a > b) - (a < b);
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

    qsort(clocks, n, sizeof(*clocks), compare_clocks);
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

    /* Hysteresis: a clock at the limit must not change its state with every message. */
    bool is_wrong = error_ms > (was_wrong ? KM_CLOCK_TOLERANCE_MS * 9 / 10 : KM_CLOCK_TOLERANCE_MS);

    if (is_wrong && !was_wrong)
        km_log(KM_LOG_ERROR,
               "this server's clock is %" PRIu64
               " s %s the cluster's; it serves no requests until the "
               "system time is corrected",
               error_ms / 1000, own_ms > cluster_ms ? "ahead of" : "behind");
    if (was_wrong && !is_wrong)
        km_log(KM_LOG_WARN, "this server's clock agrees with the cluster's again");
    atomic_store(&replica->is_clock_wrong, is_wrong);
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

uint64_t km_replica_time_ms(const struct km_replica *replica)
{
    return km_replica_now_us(replica) / 1000 + atomic_load(&replica->clock_offset_ms);
}

bool km_replica_check_clock(const struct km_replica *replica, struct km_error *error)
{
    if (!atomic_load(&replica->is_clock_wrong))
        return true;

    km_error_set(error, "this server's clock differs from the cluster's by a minute or more; "
                        "correct the system time");
    return false;
}
