/* SPDX-License-Identifier: Apache-2.0
 *
 * Serves libraft's requests to read the snapshot, and sends it to followers that need it. At
 * most one read and one transfer are in progress at a time (bug E in workarounds.md). Runs on the
 * event loop.
 */
#include "common/util/log.h"
#include "server/raft/io_private.h"

#include <string.h>

#define GET_PAUSE_US 1000000              /* minimum interval between snapshot reads */
#define DUMMY_INDEX ((raft_index)1 << 62) /* marks a snapshot that must not be sent */

/* Cancels a read request. libraft mishandles an error status here, so return a dummy snapshot,
 * which km_io_send_snapshot then discards. */
static void complete_with_dummy(struct raft_io_snapshot_get *req)
{
    struct raft_snapshot *snapshot = km_io_check_alloc(raft_calloc(1, sizeof(*snapshot)));

    snapshot->index = DUMMY_INDEX;
    snapshot->bufs = km_io_check_alloc(raft_calloc(1, sizeof(*snapshot->bufs)));
    snapshot->n_bufs = 1;
    req->cb(req, snapshot, 0);
}

/* Cancels all queued read requests. libraft asks again if it still needs the snapshot. */
static void dismiss_gets(struct km_io *io)
{
    struct raft_io_snapshot_get *gets[KM_IO_GETS_MAX];
    size_t n = io->n_gets;

    memcpy(gets, io->gets, n * sizeof(gets[0]));
    io->n_gets = 0;

    for (size_t i = 0; i < n; i++)
        complete_with_dummy(gets[i]);
}

/* libraft does not say which follower a request is for, and issues many for the same one.
 * Complete the first request and cancel the others. */
static void on_get(void *arg, struct raft_snapshot *snapshot)
{
    struct km_io *io = arg;
    struct raft_io_snapshot_get *first = io->gets[0];

    io->is_getting = false;
    io->got_index = snapshot->index;
    io->got_term = snapshot->term;
    io->gets[0] = io->gets[--io->n_gets];
    first->cb(first, snapshot, 0);
    dismiss_gets(io);
    if (!io->is_closing)
        io->events->on_disk_event(io->arg);
}

static void start_get(struct km_io *io)
{
    uint64_t now_us = io->platform->boottime_us(io->platform);
    bool is_busy = io->is_getting || io->sender.stage != KM_SENDING_NONE;
    bool is_too_soon = io->last_get_us != 0 && now_us < io->last_get_us + GET_PAUSE_US &&
                       !KM_MUTANT(KM_MUTANT_BUG_E);

    if (io->n_gets == 0 || io->is_closing || is_busy || is_too_soon)
        return;

    io->is_getting = true;
    io->last_get_us = now_us;
    io->disk->ops->snapshot_get(io->disk, on_get, io);
}

int km_io_snapshot_get(struct raft_io *raft_io, struct raft_io_snapshot_get *req,
                       raft_io_snapshot_get_cb cb)
{
    struct km_io *io = km_io_self(raft_io);

    req->cb = cb;
    if (io->n_gets == KM_IO_GETS_MAX) {
        complete_with_dummy(req);
        return 0;
    }

    io->gets[io->n_gets++] = req;
    start_get(io);
    return 0;
}

/* Returns false if the receiver has been removed or is unreachable. A receiver that has all
 * chunks may be silent while it installs them. */
static bool is_wanted(struct km_io *io)
{
    return km_raft_find_server(km_raft_configuration(km_io_core(io)), io->sender.to) != NULL &&
           (io->sender.stage != KM_SENDING_CHUNKS || KM_MUTANT(KM_MUTANT_WAIT_FOR_LOST_RECEIVER) ||
            io->events->is_reachable(io->arg, io->sender.to));
}

/* Aborts the transfer if it is obsolete, and returns the snapshot data to libraft once no chunk
 * needs to be sent again. */
static void update_sender(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    struct raft_io_send *req = io->sending_req;

    if (io->is_closing || raft_state(raft) != RAFT_LEADER ||
        raft_current_term(raft) != io->sending_term || !is_wanted(io))
        km_snapshot_sender_reset(&io->sender);
    if (!req || io->sender.stage == KM_SENDING_CHUNKS)
        return;

    io->sending_req = NULL;
    req->cb(req, 0);
}

bool km_io_send_snapshot(struct km_io *io, struct raft_io_send *req, struct raft_message *message)
{
    if (message->install_snapshot.last_index == DUMMY_INDEX ||
        io->sender.stage != KM_SENDING_NONE || io->sending_req)
        return false;

    /* Skip a transfer from an earlier term or to an unreachable server. It could not succeed,
     * and other followers would have to wait for it. */
    if (message->install_snapshot.term != raft_current_term(km_io_core(io)) &&
        !KM_MUTANT(KM_MUTANT_STALE_TRANSFER))
        return false;
    if (!io->events->is_reachable(io->arg, message->server_id) &&
        !KM_MUTANT(KM_MUTANT_WAIT_FOR_LOST_RECEIVER))
        return false;

    /* If the snapshot is newer than libraft expected, it sends the older term (bug A). */
    if (message->install_snapshot.last_index == io->got_index && !KM_MUTANT(KM_MUTANT_BUG_A))
        message->install_snapshot.last_term = io->got_term;

    uint64_t number = io->platform->random(io->platform) | 1; /* never 0 */
    enum km_err err = km_snapshot_sender_start(&io->sender, message, number,
                                               io->platform->boottime_us(io->platform));
    if (err != KM_OK) {
        km_log(KM_LOG_WARN, "raft: cannot send a snapshot to server %llu: %s", message->server_id,
               km_err_text(err));
        return false;
    }

    io->sending_term = raft_current_term(km_io_core(io));
    io->sending_index = message->install_snapshot.last_index;
    io->sending_req = req;
    return true;
}

/* libraft sends no heartbeats to a follower that waits for a snapshot, so the follower has
 * nothing to reply to and counts as unreachable (bug U). Send them here. */
static void send_heartbeats(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    struct raft_message m = {.type = RAFT_APPEND_ENTRIES,
                             .append_entries = {.term = raft_current_term(raft),
                                                .prev_log_index = km_raft_snapshot_index(raft),
                                                .prev_log_term = km_raft_snapshot_term(raft),
                                                .leader_commit = raft_commit_index(raft)}};

    for (unsigned i = 0; i < km_raft_configuration(raft)->n; i++) {
        m.server_id = km_raft_configuration(raft)->servers[i].id;
        if (m.server_id != io->id)
            km_io_send_part(io, &m, 0, 0, 0);
    }
}

void km_io_snapshot_tick(struct km_io *io)
{
    bool is_leader = raft_state(km_io_core(io)) == RAFT_LEADER;

    km_snapshot_sender_tick(&io->sender, io->platform->boottime_us(io->platform));
    update_sender(io);
    if (is_leader && io->n_gets > 0 && !KM_MUTANT(KM_MUTANT_BUG_U))
        send_heartbeats(io);

    /* Requests made during a transfer are most likely for the same follower. A second copy would
     * only block it again. */
    if (io->sender.stage != KM_SENDING_NONE || (!is_leader && !io->is_getting))
        dismiss_gets(io);
    start_get(io);
}

void km_io_snapshot_close(struct km_io *io)
{
    if (!io->is_getting) /* otherwise on_get completes them */
        dismiss_gets(io);
    update_sender(io);
}

enum km_err km_io_receive_chunk(struct km_io *io, uint64_t id, const char *address,
                                const struct km_peer_control *chunk,
                                void (*on_leader_message)(void *arg, raft_term term))
{
    struct km_peer_control reply;

    if (!io->recv || io->is_closing)
        return KM_OK;

    bool is_complete = km_snapshot_receiver_add(&io->receiver, id, chunk, &reply);
    io->events->send_control(io->arg, id, KM_PEER_CHUNK_REPLY, &reply);
    if (!is_complete)
        return KM_OK;

    enum km_err err =
        km_io_receive(io, id, address, io->receiver.data, io->receiver.len, on_leader_message);
    km_snapshot_receiver_reset(&io->receiver);
    return err;
}

void km_io_on_chunk_reply(struct km_io *io, uint64_t id, const struct km_peer_control *reply)
{
    km_snapshot_sender_on_reply(&io->sender, id, reply, io->platform->boottime_us(io->platform));
    update_sender(io);
}

void km_io_on_link_lost(struct km_io *io, uint64_t id)
{
    if (io->sender.stage == KM_SENDING_INSTALLING && io->sender.to == id &&
        !KM_MUTANT(KM_MUTANT_WAIT_FOR_LOST_RECEIVER))
        km_snapshot_sender_reset(&io->sender);
}

void km_io_on_peer_restart(struct km_io *io, uint64_t id)
{
    if (io->sender.stage != KM_SENDING_NONE && io->sender.to == id)
        km_snapshot_sender_reset(&io->sender);
    update_sender(io);
}
