/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts and stops the replica, implements libraft's state machine, and runs the work that
 * follows each event.
 *
 * A starting server first waits for one election timeout (the boot wait; see lease.c) and until
 * a majority has accepted its watermark. Only then does it start libraft.
 *
 * Invariants: no client command is proposed before a barrier of the leader's term has been
 * applied. The lease learns libraft's state before any message is sent, so a leader serves no
 * read after it has voted for another. Runs on the event loop, except for the functions that
 * replica.h marks [any].
 */
#include "server/raft/replica_private.h"

#include "common/util/log.h"
#include "server/disk/disk_full.h"
#include "server/raft/codec.h"

#include <assert.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Snapshots are at least (number of objects / SNAPSHOT_SHARE) entries apart. */
#define SNAPSHOT_SHARE 4

/* The target size of the commands between two snapshots, and of those kept after one. */
#define LOG_BYTES_TARGET (32u << 20)
#define HEARD_US 1000000 /* a peer that was heard this recently counts as reachable */

uint64_t km_replica_now_us(const struct km_replica *replica)
{
    return replica->platform->boottime_us(replica->platform);
}

void km_replica_fatal(struct km_replica *replica, const char *reason)
{
    if (replica->is_fatal)
        return;

    replica->is_fatal = true;
    km_lease_end(&replica->lease);
    replica->on_fatal(replica->fatal_arg, reason);
}

bool km_replica_is_ready(const struct km_replica *replica)
{
    return atomic_load(&replica->is_leader) ||
           (KM_MUTANT(KM_MUTANT_NO_BARRIER) && replica->seen_state == RAFT_LEADER);
}

uint64_t km_replica_leader(struct km_replica *replica)
{
    raft_id id = 0;
    const char *address = NULL;

    if (replica->is_started)
        raft_leader(replica->raft, &id, &address);
    return id;
}

bool km_replica_has_lease(const struct km_replica *replica)
{
    return km_lease_is_valid(&replica->lease, km_replica_now_us(replica));
}

bool km_replica_is_leader(const struct km_replica *replica)
{
    return atomic_load(&replica->is_leader);
}

/* --- the state machine --- */

static void stop_at_entry(struct km_replica *replica, const struct raft_buffer *buf,
                          enum km_err err)
{
    struct km_error cause = {0};
    const char *remedy = "";
    char reason[KM_ERROR_REASON_MAX + 320];

    km_error_set(&cause, "%s", km_err_text(err));

    if (km_store_check(replica->store, buf->base, buf->len, &cause) != KM_OK)
        remedy = "; if a newer release wrote it, install that release; "
                 "otherwise stop all servers and run `keymoot recover` on one to skip the entry";

    snprintf(reason, sizeof(reason), "entry %llu of the log cannot be applied: %s%s",
             raft_last_applied(replica->raft) + 1, cause.reason, remedy);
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

/* Keeps fewer entries after the current snapshot if recent commands were large. */
static void adjust_trailing(struct km_replica *replica)
{
    _Static_assert(LOG_BYTES_TARGET >= KM_COMMAND_MAX,
                   "trailing must not be 0, which the disk takes for an installed snapshot");
    uint64_t entries = replica->conf.snapshot_trailing;

    if (replica->log_bytes > LOG_BYTES_TARGET) {
        uint64_t fitting = replica->log_commands * LOG_BYTES_TARGET / replica->log_bytes;
        if (fitting < entries)
            entries = fitting;
    }

    raft_set_snapshot_trailing(replica->raft,
                               (unsigned)km_erasure_begin_snapshot(replica, entries));
}

/* Each snapshot rewrites every object, so a large store takes snapshots less often. A large log
 * forces one, because the log is also held in memory and includes refused commands, which no
 * quota limits. */
static void adjust_snapshot_threshold(struct km_replica *replica)
{
    size_t entries = km_store_object_count(replica->store) / SNAPSHOT_SHARE;

    if (entries < replica->conf.snapshot_threshold)
        entries = replica->conf.snapshot_threshold;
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
    enum km_err err;

    _Static_assert(sizeof(struct km_snapshot_part) == sizeof(struct raft_buffer) &&
                       offsetof(struct km_snapshot_part, len) == offsetof(struct raft_buffer, len),
                   "a part is a raft_buffer");

    /* A configuration entry has been applied, but libraft has not marked it as committed yet, so
     * the snapshot would store the previous configuration (bug L in io_private.h). libraft
     * retries at the next event. */
    if (km_raft_uncommitted_configuration_index(replica->raft) != 0 &&
        km_raft_uncommitted_configuration_index(replica->raft) <=
            raft_last_applied(replica->raft) &&
        !KM_MUTANT(KM_MUTANT_BUG_L))
        return RAFT_BUSY;

    replica->snapshot_start_us = km_replica_now_us(replica);
    err = km_store_snapshot_parts(replica->store, &parts, &n);
    replica->snapshot_pause_us = km_replica_now_us(replica) - replica->snapshot_start_us;
    if (err != KM_OK || n > UINT_MAX) {
        km_log(KM_LOG_WARN, "raft: cannot take a snapshot: %s", km_err_text(err));
        return RAFT_NOMEM; /* libraft retries at the next event */
    }

    adjust_trailing(replica);
    replica->log_commands = 0;
    replica->log_bytes = 0;
    adjust_snapshot_threshold(replica);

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
                 err == KM_ERR_VERSION ? "it is of a newer release or an unsupported development "
                                         "version; install the version that wrote it"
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

/* --- after each event --- */

static void drain_completed(struct km_replica *replica)
{
    km_raft_run_completions(replica->raft);

    while (replica->applied_results) {
        struct km_applied_result *applied = replica->applied_results;

        replica->applied_results = applied->next;
        if (applied->result)
            kml__result__free_unpacked(applied->result, NULL);
        free(applied);
    }
}

static void on_barrier(struct raft_barrier *req, int status)
{
    struct km_replica *replica = req->data;

    replica->is_barrier_pending = false;
    if (status != 0 || raft_state(replica->raft) != RAFT_LEADER ||
        raft_current_term(replica->raft) != replica->barrier_term)
        return;

    km_replica_sync_lease(replica);
    km_lease_set_barrier(&replica->lease, km_replica_now_us(replica));
    atomic_store(&replica->is_leader, true);
    km_log(KM_LOG_INFO, "raft: leader of term %llu", replica->barrier_term);
}

/* Returns true if the log holds only the initial configuration. An empty store is not
 * sufficient: a restarted server has one too. */
static bool is_new_cluster(struct km_replica *replica)
{
    return km_store_index(replica->store) == 0 && raft_last_index(replica->raft) <= 1;
}

static void start_barrier(struct km_replica *replica)
{
    if (replica->seen_state != RAFT_LEADER || replica->is_barrier_pending ||
        atomic_load(&replica->is_leader) || raft_transferee(replica->raft) != 0)
        return;
    if (is_new_cluster(replica))
        km_proposals_set_initial_level(replica);
    if (!km_store_history(replica->store, (uint8_t[KM_HISTORY_LEN]){0}))
        km_proposals_begin_history(replica, NULL);
    if (km_store_settings(replica->store).election_ms == 0)
        km_settings_submit_initial(replica);

    replica->barrier.data = replica;
    replica->barrier_term = raft_current_term(replica->raft);

    /* If this fails, the next tick retries. */
    replica->is_barrier_pending = raft_barrier(replica->raft, &replica->barrier, on_barrier) == 0;
}

void km_replica_sync_lease(struct km_replica *replica)
{
    bool is_leader = raft_state(replica->raft) == RAFT_LEADER;

    if (replica->lease.is_leader && !is_leader)
        atomic_store(&replica->is_leader, false);
    km_lease_set_term(&replica->lease, raft_current_term(replica->raft), is_leader,
                      km_replica_now_us(replica));
}

/* Handles any change of role, term, leader or configuration since the last call. */
static void observe_raft(struct km_replica *replica)
{
    struct raft *raft = replica->raft;
    uint64_t leader = km_replica_leader(replica);

    if (raft_state(raft) != replica->seen_state || raft_current_term(raft) != replica->seen_term ||
        leader != replica->seen_leader) {
        if (raft_state(raft) != RAFT_LEADER || raft_current_term(raft) != replica->seen_term)
            atomic_store(&replica->is_leader, false);
        km_replica_sync_lease(replica);
        if (leader != replica->seen_leader && leader != 0 && leader != replica->conf.id)
            km_log(KM_LOG_INFO, "raft: following server %llu in term %llu",
                   (unsigned long long)leader, raft_current_term(raft));

        replica->seen_state = raft_state(raft);
        replica->seen_term = raft_current_term(raft);
        replica->seen_leader = leader;
    }

    if (km_raft_committed_configuration_index(raft) != replica->seen_committed ||
        km_raft_uncommitted_configuration_index(raft) != replica->seen_uncommitted) {
        replica->seen_committed = km_raft_committed_configuration_index(raft);
        replica->seen_uncommitted = km_raft_uncommitted_configuration_index(raft);
        km_replica_link_members(replica);
        km_replica_publish(replica);
        atomic_store(&replica->members_index, km_raft_committed_configuration_index(raft));
    }
}

static void take_inbox(struct km_replica *replica)
{
    struct km_inbox taken = STAILQ_HEAD_INITIALIZER(taken);
    struct km_inbox_item *request;

    pthread_mutex_lock(&replica->lock);
    STAILQ_CONCAT(&taken, &replica->inbox);
    pthread_mutex_unlock(&replica->lock);

    while ((request = STAILQ_FIRST(&taken))) {
        STAILQ_REMOVE_HEAD(&taken, link);
        if (request->proposal)
            km_proposals_add(replica, request->proposal);
        if (request->read)
            km_reads_add(replica, request->read);
        if (request->change)
            km_changes_add(replica, request->change);
        free(request);
    }
}

static void advance_shutdown(struct km_replica *replica);

void km_replica_advance(struct km_replica *replica)
{
    if (!replica->is_started || replica->phase == KM_CLOSING)
        return;

    /* The cluster's time must be correct before the first request is served. */
    if (!km_replica_has_lease(replica))
        km_replica_update_clock(replica);

    drain_completed(replica);
    observe_raft(replica);
    km_member_keys_refresh(replica);
    km_settings_refresh(replica);
    if (raft_last_applied(replica->raft) != atomic_load(&replica->applied)) {
        atomic_store(&replica->applied, raft_last_applied(replica->raft));
        km_lease_on_applied(&replica->lease, raft_last_applied(replica->raft));
    }

    take_inbox(replica);
    start_barrier(replica);
    km_member_keys_run(replica);
    km_settings_run(replica);
    km_proposals_run(replica);
    km_reads_run(replica);
    km_changes_run(replica);
    observe_raft(replica); /* a proposal may have changed the configuration */
    advance_shutdown(replica);
}

/* --- start --- */

static void on_wake(void *arg)
{
    struct km_replica *replica = arg;

    km_replica_advance(replica);
}

static void io_send(void *arg, uint64_t id, uint8_t *data, size_t len, raft_term ack_term)
{
    km_replica_send(arg, id, KM_PEER_RAFT, data, len, ack_term);
}

static void io_send_control(void *arg, uint64_t id, int kind, const struct km_peer_control *control)
{
    km_replica_send_control(arg, id, (enum km_peer_kind)kind, control);
}

static bool io_is_reachable(void *arg, uint64_t id)
{
    struct km_replica *replica = arg;
    const struct km_replica_peer *peer = km_replica_peer(replica, id, false);

    return peer && km_replica_has_heard(replica, peer, HEARD_US);
}

static void io_on_disk_event(void *arg)
{
    km_replica_advance(arg);
}

static const struct km_io_events io_events = {.send = io_send,
                                              .send_control = io_send_control,
                                              .is_reachable = io_is_reachable,
                                              .on_disk_event = io_on_disk_event};

static enum km_err start_raft(struct km_replica *replica, struct km_error *error)
{
    struct raft *raft = replica->raft;
    int rv = raft_start(raft);

    if (rv != 0) {
        km_error_set(error, "cannot start Raft: %s %s", raft_strerror(rv), raft_errmsg(raft));
        return KM_ERR_CORRUPT;
    }

    replica->is_started = true;
    replica->seen_state = RAFT_FOLLOWER;
    atomic_store(&replica->applied, raft_last_applied(raft));
    km_replica_link_members(replica);
    km_replica_advance(replica);
    km_replica_publish(replica);
    return KM_OK;
}

/* Logs a late tick. A stalled event loop delays heartbeats and replies. */
static void log_stall(struct km_replica *replica)
{
    uint64_t now_us = km_replica_now_us(replica);
    uint64_t gap_ms = (now_us - replica->ticked_us) / 1000;

    if (replica->ticked_us != 0 && gap_ms > replica->election_ms / 2)
        km_log(KM_LOG_WARN,
               "raft: event loop stalled for %llu ms; the machine is overloaded or the process was "
               "suspended",
               (unsigned long long)gap_ms);
    replica->ticked_us = now_us;
}

void km_replica_on_tick(void *arg)
{
    struct km_replica *replica = arg;
    struct km_error error = {0};

    if (replica->phase == KM_CLOSING || replica->is_fatal)
        return;

    km_replica_update_clock(replica);
    km_watermarks_tick(replica);
    if (!replica->is_started) {
        if (km_replica_now_us(replica) < replica->boot_end_us)
            return;

        /* This can last indefinitely, so report the missing servers. */
        if (!km_watermarks_have_quorum(replica)) {
            km_replica_publish(replica);
            km_replica_watch_quorum(replica);
        } else if (start_raft(replica, &error) != KM_OK) {
            km_replica_fatal(replica, error.reason);
        }

        return;
    }

    log_stall(replica);
    km_settings_tick(replica);
    km_erasure_tick(replica);
    adjust_snapshot_threshold(replica);

    /* Pause libraft while the disk is full. It might try to write a term or a vote. */
    if (!km_disk_is_full())
        km_io_tick(replica->io);

    km_replica_sync_lease(replica);
    km_lease_tick(&replica->lease, km_replica_now_us(replica));
    km_replica_advance(replica);
    km_replica_check_removed(replica);
    km_replica_step_aside(replica);
    km_member_keys_check_address(replica);
    km_replica_publish(replica);
    km_replica_watch_quorum(replica);
}

static void free_replica(struct km_replica *replica)
{
    km_io_free(replica->io);
    pthread_mutex_destroy(&replica->lock);
    free(replica->raft);
    free(replica->self_address);
    free(replica->configured_peers);
    kml__cluster_state__free_unpacked(replica->keys.cluster, NULL);
    raft_configuration_close(&replica->learned);
    free(replica);
}

enum km_err km_replica_start(const struct km_replica_conf *conf, struct km_platform *platform,
                             struct km_disk *disk, struct km_link *link, struct km_store *store,
                             void (*on_fatal)(void *arg, const char *reason), void *arg,
                             struct km_replica **ret, struct km_error *error)
{
    struct km_disk_state state;
    struct km_replica *replica = NULL;
    enum km_err err;

    memset(&state, 0, sizeof(state));
    err = disk->ops->load(disk, &state, error);
    if (err != KM_OK)
        return err;

    err = km_io_check_state(&state, error);
    if (err != KM_OK)
        return err; /* the loaded state is leaked, but the server exits anyway */

    replica = calloc(1, sizeof(*replica));
    if (!replica)
        return KM_ERR_NOMEM;

    pthread_mutex_init(&replica->lock, NULL);
    replica->conf = *conf;
    replica->conf.snapshot_threshold =
        conf->snapshot_threshold != 0 ? conf->snapshot_threshold : 8192;
    replica->conf.snapshot_trailing = conf->snapshot_trailing != 0 ? conf->snapshot_trailing : 8192;
    replica->raft = km_raft_new();
    replica->self_address = strdup(conf->self_address);
    replica->configured_peers = calloc(conf->n_peers + 1, sizeof(*replica->configured_peers));
    err = KM_ERR_NOMEM;
    if (!replica->raft || !replica->self_address || !replica->configured_peers)
        goto out;

    for (size_t i = 0; i < conf->n_peers; i++)
        replica->configured_peers[i] = conf->peers[i];
    replica->conf.self_address = replica->self_address;
    replica->conf.peers = replica->configured_peers;
    replica->platform = platform;
    replica->disk = disk;
    replica->link = link;
    replica->store = store;
    replica->on_fatal = on_fatal;
    replica->fatal_arg = arg;
    TAILQ_INIT(&replica->proposals);
    TAILQ_INIT(&replica->reads);
    TAILQ_INIT(&replica->requested);
    TAILQ_INIT(&replica->indexed);
    TAILQ_INIT(&replica->changes);
    STAILQ_INIT(&replica->inbox);

    do {
        replica->incarnation = platform->random(platform);
    } while (replica->incarnation == 0);

    /* Start at a random id, so that replies to an earlier incarnation match no request. */
    replica->next_id = replica->incarnation;
    km_lease_init(&replica->lease, conf->id);

    km_replica_update_clock(replica);
    replica->erasure.compacted = state.start_index - 1;

    memcpy(replica->peer_watermarks, state.peer_watermarks, sizeof(replica->peer_watermarks));
    replica->n_peer_watermarks = state.n_peer_watermarks;

    /* These servers must accept our watermark before libraft starts. */
    replica->learned_index = km_io_configuration(&state, &replica->learned);
    km_member_keys_init(replica, &state);
    err = km_io_new(platform, disk, &state, &io_events, replica, &replica->io);
    if (err != KM_OK)
        goto out;

    replica->fsm = (struct raft_fsm){.version = 2,
                                     .data = replica,
                                     .apply = fsm_apply,
                                     .snapshot = fsm_snapshot,
                                     .restore = fsm_restore,
                                     .snapshot_finalize = fsm_snapshot_finalize};
    err = KM_ERR_NOMEM;
    if (raft_init(replica->raft, km_io_raft(replica->io), &replica->fsm, conf->id,
                  conf->self_address) != 0)
        goto out;

    km_raft_set_user_data(replica->raft, replica);

    raft_set_install_snapshot_timeout(replica->raft, KM_REPLICA_INSTALL_MS);
    raft_set_max_inflight_entries(replica->raft, KM_REPLICA_INFLIGHT);
    raft_set_snapshot_threshold(replica->raft, replica->conf.snapshot_threshold);
    raft_set_snapshot_trailing(replica->raft, replica->conf.snapshot_trailing);
    raft_set_pre_vote(replica->raft, true);
    raft_set_capacity_threshold(replica->raft, 0);
    km_settings_init(replica);
    replica->boot_end_us = km_replica_now_us(replica) + 1000 * (uint64_t)replica->election_ms;

    link->ops->listen(link, &km_replica_link_events, replica);
    km_replica_link_members(replica);
    platform->set_wake(platform, on_wake, replica);
    err = conf->skip_boot_wait ? start_raft(replica, error) : KM_OK;
    if (err != KM_OK) {
        platform->set_timer(platform, 0, NULL, NULL);
        goto out;
    }

    *ret = replica;
    return KM_OK;

out:
    free_replica(replica);
    return err;
}

/* --- stop --- */

static void on_raft_closed(struct raft *raft)
{
    struct km_replica *replica = km_raft_user_data(raft);
    void (*cb)(void *) = replica->stop_cb;
    void *arg = replica->stop_arg;

    free_replica(replica);
    cb(arg);
}

/* The platform and the link briefly outlive the replica. */
static void ignore_wake(void *arg)
{
    (void)arg;
}

static void close_raft(struct km_replica *replica)
{
    struct km_inbox_item *request;

    replica->phase = KM_CLOSING;
    km_lease_end(&replica->lease);
    atomic_store(&replica->is_leader, false);
    replica->platform->set_timer(replica->platform, 0, NULL, NULL);
    replica->platform->set_wake(replica->platform, ignore_wake, NULL);
    take_inbox(replica);

    while ((request = STAILQ_FIRST(&replica->inbox))) {
        STAILQ_REMOVE_HEAD(&replica->inbox, link);
        free(request);
    }

    km_changes_fail(replica);
    km_reads_fail(replica);
    km_proposals_fail(replica);
    drain_completed(replica);
    replica->link->ops->listen(replica->link, &km_replica_closed_link_events, NULL);
    raft_close(replica->raft, on_raft_closed);
}

static void on_transfer(struct raft_transfer *req)
{
    struct km_replica *replica = req->data;

    replica->is_transfer_pending = false;
}

/* Advances a leader's shutdown. Pending entries and revocations complete first, because libraft
 * ignores a transfer to a server that is still writing entries. */
static void advance_shutdown(struct km_replica *replica)
{
    uint64_t now_us = km_replica_now_us(replica);

    if (replica->phase == KM_RUNNING || replica->phase == KM_CLOSING)
        return;
    if (replica->phase == KM_HANDING_OVER && raft_state(replica->raft) == RAFT_LEADER &&
        now_us < replica->phase_end_us) {
        if (!km_proposals_are_drained(replica))
            return;

        km_lease_drop(&replica->lease);
        replica->transfer.data = replica;
        replica->phase = KM_TRANSFERRING;
        replica->is_transfer_pending =
            raft_transfer(replica->raft, &replica->transfer, 0, on_transfer) == 0;
    }

    if (replica->phase == KM_TRANSFERRING && replica->is_transfer_pending &&
        now_us < replica->phase_end_us)
        return;
    close_raft(replica);
}

void km_replica_stop(struct km_replica *replica, void (*cb)(void *arg), void *arg)
{
    replica->stop_cb = cb;
    replica->stop_arg = arg;
    pthread_mutex_lock(&replica->lock);
    replica->is_inbox_closed = true;
    pthread_mutex_unlock(&replica->lock);
    if (!replica->is_started || replica->is_fatal || raft_state(replica->raft) != RAFT_LEADER) {
        close_raft(replica);
        return;
    }

    replica->phase = KM_HANDING_OVER;
    replica->phase_end_us = km_replica_now_us(replica) + 2000 * (uint64_t)replica->election_ms;
    km_replica_advance(replica);
}

bool km_replica_post(struct km_replica *replica, struct km_inbox_item *request)
{
    bool is_open;

    pthread_mutex_lock(&replica->lock);
    is_open = !replica->is_inbox_closed;
    if (is_open)
        STAILQ_INSERT_TAIL(&replica->inbox, request, link);

    pthread_mutex_unlock(&replica->lock);
    if (is_open)
        replica->platform->wake(replica->platform);
    return is_open;
}
