/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts and stops the replica.
 *
 * A starting server first waits for one election timeout (the boot wait; see lease.c) and until
 * a majority has accepted its watermark. Only then does it start libraft.
 *
 * A stopping server closes its inbox first. Its phase then only moves forward, and only a leader
 * passes through the two in the middle:
 *
 *   KM_RUNNING -> KM_HANDING_OVER -> KM_TRANSFERRING -> KM_CLOSING
 *
 * Runs on the event loop.
 */
#include "server/raft/replica_private.h"

#include "common/util/try.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define SNAPSHOT_ENTRIES 8192 /* the default threshold, and number of trailing entries */
#define HANDOVER_MAX_MS 10000 /* half of KM_SERVER_STOP_MAX_S */
#define HEARD_US 1000000      /* a peer that was heard this recently counts as reachable */

/* --- start --- */

static void advance(void *replica)
{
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
    const struct km_replica_peer *peer = km_replica_peer(replica, id);

    return peer && km_replica_has_heard(replica, peer, HEARD_US);
}

static const struct km_io_events io_events = {.send = io_send,
                                              .send_control = io_send_control,
                                              .is_reachable = io_is_reachable,
                                              .on_disk_event = advance};

static enum km_err start_raft(struct km_replica *replica, struct km_error *error)
{
    struct raft *raft = replica->raft;

    assert(!replica->is_started && replica->phase == KM_RUNNING);

    int rv = raft_start(raft);
    if (rv != 0)
        return km_fail(error, KM_ERR_CORRUPT, "cannot start Raft: %s %s", raft_strerror(rv),
                       raft_errmsg(raft));

    replica->is_started = true;
    replica->seen_state = RAFT_FOLLOWER;
    atomic_store(&replica->applied, raft_last_applied(raft));
    km_replica_link_members(replica);
    km_replica_advance(replica);
    km_replica_publish(replica);
    return KM_OK;
}

void km_replica_advance_start(struct km_replica *replica)
{
    struct km_error error = {0};

    if (km_replica_now_us(replica) < replica->boot_end_us)
        return;

    /* This can last indefinitely, so report the missing servers. */
    if (!km_watermarks_have_quorum(replica)) {
        km_replica_publish(replica);
        km_replica_watch_quorum(replica);
    } else if (start_raft(replica, &error) != KM_OK) {
        km_replica_fatal(replica, KM_ERROR_TEXT(&error));
    }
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

KM_DEFINE_CLEANUP(free_replicap, struct km_replica, free_replica)

enum km_err km_replica_start(const struct km_replica_conf *conf, struct km_platform *platform,
                             struct km_disk *disk, struct km_link *link, struct km_store *store,
                             void (*on_fatal)(void *arg, const char *reason), void *arg,
                             struct km_replica **ret, struct km_error *error)
{
    struct km_disk_state state = {0};

    /* After an error the loaded state is leaked, but the server exits anyway. */
    KM_TRY(disk->ops->load(disk, &state, error));
    KM_TRY(km_io_check_state(&state, error));

    KM_CLEANUP(free_replicap) struct km_replica *replica = calloc(1, sizeof(*replica));
    if (!replica)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    pthread_mutex_init(&replica->lock, NULL);
    replica->conf = *conf;
    if (conf->snapshot_threshold == 0)
        replica->conf.snapshot_threshold = SNAPSHOT_ENTRIES;
    if (conf->snapshot_trailing == 0)
        replica->conf.snapshot_trailing = SNAPSHOT_ENTRIES;
    replica->raft = km_raft_new();
    replica->self_address = strdup(conf->self_address);
    replica->configured_peers = calloc(conf->n_peers + 1, sizeof(*replica->configured_peers));
    if (!replica->raft || !replica->self_address || !replica->configured_peers)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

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
    if (km_io_new(platform, disk, &state, &io_events, replica, &replica->io) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    km_fsm_init(replica);
    if (raft_init(replica->raft, km_io_raft(replica->io), &replica->fsm, conf->id,
                  conf->self_address) != 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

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
    platform->set_wake(platform, advance, replica);

    enum km_err err = conf->skip_boot_wait ? start_raft(replica, error) : KM_OK;
    if (err) {
        platform->set_timer(platform, 0, NULL, NULL);
        return err;
    }

    *ret = KM_TAKE(replica);
    return KM_OK;
}

/* --- stop --- */

static void on_raft_closed(struct raft *raft)
{
    struct km_replica *replica = km_raft_user_data(raft);
    void (*cb)(void *) = replica->stop_cb;
    void *arg = replica->stop_arg;

    assert(replica->phase == KM_CLOSING);
    free_replica(replica);
    cb(arg);
}

/* The platform and the link briefly outlive the replica, so this removes their callbacks. */
static void close_raft(struct km_replica *replica)
{
    assert(replica->phase != KM_CLOSING);

    replica->phase = KM_CLOSING;
    km_lease_end(&replica->lease);
    atomic_store(&replica->is_leader, false);
    replica->platform->set_timer(replica->platform, 0, NULL, NULL);
    replica->platform->set_wake(replica->platform, NULL, NULL);
    km_replica_take_inbox(replica);

    /* The inbox is closed, so no request can arrive after the pending ones have failed. */
    assert(replica->is_inbox_closed && STAILQ_EMPTY(&replica->inbox));
    km_changes_fail(replica);
    km_reads_fail(replica);
    km_proposals_fail(replica);
    km_fsm_run_completions(replica);
    replica->link->ops->listen(replica->link, NULL, NULL);
    raft_close(replica->raft, on_raft_closed);
}

static void on_transfer(struct raft_transfer *req)
{
    struct km_replica *replica = req->data;

    replica->is_transfer_pending = false;
}

/* Pending entries and revocations complete first, because libraft ignores a transfer to a server
 * that is still writing entries. */
void km_replica_advance_shutdown(struct km_replica *replica)
{
    uint64_t now_us = km_replica_now_us(replica);

    if (replica->phase == KM_RUNNING || replica->phase == KM_CLOSING)
        return;

    assert(replica->is_started && replica->stop_cb);
    if (replica->phase == KM_HANDING_OVER && raft_state(replica->raft) == RAFT_LEADER &&
        now_us < replica->phase_end_us) {
        if (!km_proposals_are_drained(replica))
            return;

        assert(!replica->is_transfer_pending);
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
    assert(cb && replica->phase == KM_RUNNING);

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
    replica->phase_end_us = km_replica_now_us(replica) +
                            1000 * (uint64_t)MIN(2 * replica->election_ms, HANDOVER_MAX_MS);
    km_replica_advance(replica);
}
