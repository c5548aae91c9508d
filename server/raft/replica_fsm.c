/* SPDX-License-Identifier: Apache-2.0
 *
 * Implements libraft's state machine with the store, and decides when to take a snapshot. A server
 * that cannot apply an entry or restore a snapshot stops; it never skips one. Runs on the event
 * loop.
 */
#include "server/raft/replica_private.h"

#include "common/util/log.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>

/* Snapshots are at least (number of objects / SNAPSHOT_SHARE) entries apart. A restart replays
 * up to that many, and an entry takes several times as long as an object in a snapshot. */
#define SNAPSHOT_SHARE 16

/* The target size of the commands between two snapshots, and of those kept after one. */
#define LOG_BYTES_TARGET (32u << 20)

static void stop_at_entry(struct km_replica *replica, const struct raft_buffer *buf,
                          enum km_err err)
{
    struct km_error cause = {0};
    const char *remedy = "";
    char reason[KM_ERROR_CAUSE_MAX + 320];

    km_error_set(&cause, "%s", km_err_text(err));

    if (km_store_check(replica->store, buf->base, buf->len, &cause) != KM_OK)
        remedy = "; if a newer release wrote it, install that release; "
                 "otherwise stop all servers and run `keymoot recover` on one to skip the entry";

    snprintf(reason, sizeof(reason), "entry %llu of the log cannot be applied: %s%s",
             raft_last_applied(replica->raft) + 1, KM_ERROR_TEXT(&cause), remedy);
    km_replica_fatal(replica, reason);
}

static int fsm_apply(struct raft_fsm *fsm, const struct raft_buffer *buf, void **result)
{
    struct km_replica *replica = fsm->data;
    struct km_applied_result *applied = calloc(1, sizeof(*applied));
    enum km_err err = KM_ERR_NOMEM;

    *result = NULL;
    if (applied)
        err = km_store_apply(replica->store, raft_last_applied(replica->raft) + 1, buf->base,
                             buf->len, &applied->result);
    if (err != KM_OK) {
        free(applied);
        stop_at_entry(replica, buf, err);
        return RAFT_SHUTDOWN; /* libraft stops applying entries */
    }

    replica->log_commands++;
    replica->log_bytes += buf->len;
    applied->next = replica->applied_results;
    replica->applied_results = applied;
    *result = applied;
    return 0;
}

void km_fsm_run_completions(struct km_replica *replica)
{
    km_raft_run_completions(replica->raft);

    while (replica->applied_results) {
        struct km_applied_result *applied = replica->applied_results;

        replica->applied_results = applied->next;
        kml__result__free_unpacked(applied->result, NULL);
        free(applied);
    }
}

/* Keeps fewer entries after the current snapshot if recent commands were large. */
static void adjust_trailing(struct km_replica *replica)
{
    _Static_assert(LOG_BYTES_TARGET >= KM_COMMAND_MAX,
                   "trailing must not be 0, which the disk takes for an installed snapshot");
    uint64_t entries = replica->conf.snapshot_trailing;

    if (replica->log_bytes > LOG_BYTES_TARGET)
        entries = MIN(entries, replica->log_commands * LOG_BYTES_TARGET / replica->log_bytes);

    raft_set_snapshot_trailing(replica->raft,
                               (unsigned)km_erasure_begin_snapshot(replica, entries));
}

/* Each snapshot rewrites every object, so a large store takes snapshots less often. A large log
 * forces one, because the log is also held in memory and includes refused commands, which no
 * quota limits. */
void km_fsm_adjust_threshold(struct km_replica *replica)
{
    size_t entries = MAX(km_store_object_count(replica->store) / SNAPSHOT_SHARE,
                         replica->conf.snapshot_threshold);

    if (replica->log_bytes > LOG_BYTES_TARGET + km_store_object_bytes(replica->store) ||
        km_erasure_needs_snapshot(replica))
        entries = 1;
    raft_set_snapshot_threshold(replica->raft, (unsigned)entries);
}

/* Returns the store's image without copying it. The parts stay valid until
 * fsm_snapshot_finalize, while the storage thread writes them. */
static int fsm_snapshot(struct raft_fsm *fsm, struct raft_buffer *bufs[], unsigned *n_bufs)
{
    struct km_replica *replica = fsm->data;
    struct km_snapshot_part *parts = NULL;
    size_t n = 0;

    _Static_assert(sizeof(struct km_snapshot_part) == sizeof(struct raft_buffer) &&
                       offsetof(struct km_snapshot_part, len) == offsetof(struct raft_buffer, len),
                   "a part is a raft_buffer");

    /* A configuration entry has been applied, but libraft has not marked it as committed yet, so
     * the snapshot would store the previous configuration (bug L in workarounds.md). libraft
     * retries at the next event. */
    raft_index uncommitted = km_raft_uncommitted_configuration_index(replica->raft);
    if (uncommitted != 0 && uncommitted <= raft_last_applied(replica->raft) &&
        !KM_MUTANT(KM_MUTANT_BUG_L))
        return RAFT_BUSY;

    replica->snapshot_start_us = km_replica_now_us(replica);
    enum km_err err = km_store_snapshot_parts(replica->store, &parts, &n);
    replica->snapshot_pause_us = km_replica_now_us(replica) - replica->snapshot_start_us;
    if (err != KM_OK || n > UINT_MAX) {
        km_log(KM_LOG_WARN, "raft: cannot take a snapshot: %s", km_err_text(err));
        return RAFT_NOMEM; /* libraft retries at the next event */
    }

    adjust_trailing(replica);
    replica->log_commands = 0;
    replica->log_bytes = 0;
    km_fsm_adjust_threshold(replica);

    *bufs = (struct raft_buffer *)parts;
    *n_bufs = (unsigned)n;
    return 0;
}

static int fsm_snapshot_finalize(struct raft_fsm *fsm, struct raft_buffer *bufs[], unsigned *n_bufs)
{
    struct km_replica *replica = fsm->data;

    if (replica->phase != KM_CLOSING)
        km_log(KM_LOG_INFO, "raft: wrote a snapshot in %llu ms; the event loop paused for %llu ms",
               (unsigned long long)(km_replica_now_us(replica) - replica->snapshot_start_us) / 1000,
               (unsigned long long)replica->snapshot_pause_us / 1000);

    km_erasure_on_compacted(replica, replica->erasure.compacting);
    km_snapshot_parts_free((struct km_snapshot_part *)*bufs, *n_bufs);
    *bufs = NULL;
    *n_bufs = 0;
    return 0;
}

static int fsm_restore(struct raft_fsm *fsm, struct raft_buffer *buf)
{
    struct km_replica *replica = fsm->data;
    enum km_err err = km_store_restore(replica->store, buf->base, buf->len);
    char reason[200];

    if (err != KM_OK) {
        snprintf(reason, sizeof(reason), "the snapshot cannot be restored: %s",
                 err == KM_ERR_VERSION ? "a newer release wrote it; install that release"
                                       : km_err_text(err));
        km_replica_fatal(replica, reason);
        return RAFT_CORRUPT;
    }

    if (replica->is_started) /* an installed snapshot replaces the whole log */
        km_erasure_on_compacted(replica, km_store_index(replica->store));

    raft_free(buf->base);
    buf->base = NULL;
    return 0;
}

void km_fsm_init(struct km_replica *replica)
{
    replica->fsm = (struct raft_fsm){.version = 2,
                                     .data = replica,
                                     .apply = fsm_apply,
                                     .snapshot = fsm_snapshot,
                                     .restore = fsm_restore,
                                     .snapshot_finalize = fsm_snapshot_finalize};
}
