/* SPDX-License-Identifier: Apache-2.0
 *
 * Removes destroyed and replaced records from this server's disk. They survive in the last snapshot
 * and in the log up to km_store_obsolete_index, so erasure is a new snapshot that drops those
 * entries, followed by a scrub of the database. Each server does this by itself, whatever its role.
 *
 * At the end of each period, the obsolete index is recorded, and the index recorded a period
 * earlier is erased. The entries of the last period thus stay, and a follower that lags a little
 * needs no snapshot. After a start the age of the entries is unknown, so they are erased as soon as
 * the server has caught up. Runs on the event loop.
 */
#include "server/raft/replica_private.h"

static void on_noop_applied(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct km_erasure *erasure = arg;

    (void)err;
    (void)index;
    (void)result;
    erasure->is_noop_pending = false;
}

static void advance_period(struct km_replica *replica)
{
    struct km_erasure *erasure = &replica->erasure;
    uint64_t obsolete = km_store_obsolete_index(replica->store);
    uint64_t now_us = km_replica_now_us(replica);

    if (!erasure->has_caught_up && km_replica_has_lease(replica)) {
        erasure->has_caught_up = true;
        erasure->next_due = obsolete;
        erasure->period_end_us = now_us;
    }

    if (now_us < erasure->period_end_us)
        return;

    erasure->due = erasure->next_due;
    erasure->next_due = obsolete;
    erasure->period_end_us = now_us + 1000 * (uint64_t)replica->conf.erase_period_ms;
}

bool km_erasure_needs_snapshot(const struct km_replica *replica)
{
    return replica->erasure.due > replica->erasure.compacted &&
           replica->erasure.due > replica->erasure.compacting;
}

static void scrub_if_due(struct km_replica *replica)
{
    struct km_erasure *erasure = &replica->erasure;

    if (replica->phase == KM_CLOSING || erasure->scrubbed >= erasure->due ||
        erasure->scrubbed >= erasure->compacted)
        return;

    erasure->scrubbed = erasure->compacted;
    replica->disk->ops->scrub(replica->disk);
}

void km_erasure_tick(struct km_replica *replica)
{
    struct km_erasure *erasure = &replica->erasure;

    if (replica->conf.erase_period_ms == 0 || KM_MUTANT(KM_MUTANT_NO_ERASURE))
        return;

    advance_period(replica);
    scrub_if_due(replica);

    /* libraft takes no second snapshot at the same index, so an idle log needs another entry.
     * Propose a command that changes no object. */
    bool is_idle = raft_last_applied(replica->raft) == km_raft_snapshot_index(replica->raft);
    if (km_erasure_needs_snapshot(replica) && is_idle && !erasure->is_noop_pending &&
        km_replica_has_lease(replica)) {
        erasure->is_noop_pending = true;
        km_replica_propose_lease_wait(replica, on_noop_applied, erasure);
    }
}

uint64_t km_erasure_begin_snapshot(struct km_replica *replica, uint64_t trailing)
{
    struct km_erasure *erasure = &replica->erasure;
    uint64_t index = raft_last_applied(replica->raft);

    if (km_erasure_needs_snapshot(replica) && index - erasure->due < trailing)
        trailing = index - erasure->due;
    if (trailing == 0) /* the disk takes 0 to mean an installed snapshot */
        trailing = 1;

    erasure->compacting = index > trailing ? index - trailing : 0;
    return trailing;
}

void km_erasure_on_compacted(struct km_replica *replica, uint64_t index)
{
    if (index > replica->erasure.compacted)
        replica->erasure.compacted = index;
    scrub_if_due(replica);
}
