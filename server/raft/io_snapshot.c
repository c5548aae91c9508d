/* SPDX-License-Identifier: Apache-2.0
 *
 * Snapshots for other servers: libraft's requests to read one, of which one at a time is served,
 * and the way of what was read. Loop thread.
 */
#include "common/util/log.h"
#include "server/raft/io_private.h"

#include <stdlib.h>
#include <string.h>

#define GET_PAUSE_US 1000000             /* between two reads of the snapshot */
#define PIECES_LEVEL 2                   /* feature level from which snapshots travel in pieces */
#define VOID_INDEX ((raft_index)1 << 62) /* index of the snapshot that send throws away */

/* Completes a read of the snapshot without one: libraft's only way out that frees everything is a
 * message that send throws away. */
static void complete_void(struct raft_io_snapshot_get *req)
{
    struct raft_snapshot *snapshot = km_io_must(raft_calloc(1, sizeof(*snapshot)));

    snapshot->index = VOID_INDEX;
    snapshot->bufs = km_io_must(raft_calloc(1, sizeof(*snapshot->bufs)));
    snapshot->n_bufs = 1;
    req->cb(req, snapshot, 0);
}

/* All that ask now ask again, if they still need it. */
static void void_gets(struct km_io *io)
{
    struct raft_io_snapshot_get *gets[KM_IO_GETS_MAX];
    size_t n = io->n_gets;

    memcpy(gets, io->gets, n * sizeof(gets[0]));
    io->n_gets = 0;

    for (size_t i = 0; i < n; i++)
        complete_void(gets[i]);
}

/* libraft does not say for whom it asks, and asks many times for the same server. One of them sends
 * it. */
static void on_get(void *arg, struct raft_snapshot *snapshot)
{
    struct km_io *io = arg;
    struct raft_io_snapshot_get *first = io->gets[0];

    io->is_getting = false;
    io->got_index = snapshot->index;
    io->got_term = snapshot->term;
    io->gets[0] = io->gets[--io->n_gets];
    first->cb(first, snapshot, 0);
    void_gets(io);
    if (!io->is_closing)
        io->events->after(io->arg);
}

static void start_get(struct km_io *io)
{
    uint64_t now_us = io->world->boottime_us(io->world);

    if (io->n_gets == 0 || io->is_getting || io->is_closing ||
        io->sending.stage != KM_SENDING_NONE ||
        (io->last_get_us != 0 && now_us < io->last_get_us + GET_PAUSE_US &&
         !KM_PLANTED(KM_IO_PLANT_E)))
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
        complete_void(req);
        return 0;
    }

    io->gets[io->n_gets++] = req;
    start_get(io);
    return 0;
}

static bool is_member(const struct raft *raft, raft_id id)
{
    for (unsigned i = 0; i < raft->configuration.n; i++)
        if (raft->configuration.servers[i].id == id)
            return true;
    return false;
}

/* A server that is removed or silent gets no snapshot; one that has all pieces may be silent while
 * it installs them. */
static bool is_wanted(struct km_io *io)
{
    return is_member(km_io_core(io), io->sending.to) &&
           (io->sending.stage != KM_SENDING_PIECES || KM_PLANTED(KM_IO_PLANT_PATIENT) ||
            io->events->hears(io->arg, io->sending.to));
}

/* Gives libraft its memory back once no piece is needed any more, and ends what nobody needs. */
static void look_at_sending(struct km_io *io)
{
    const struct raft *raft = km_io_core(io);
    struct raft_io_send *req = io->sending_req;

    if (io->is_closing || raft->state != RAFT_LEADER || raft->current_term != io->sending_term ||
        !is_wanted(io))
        km_sending_end(&io->sending);
    if (!req || io->sending.stage == KM_SENDING_PIECES)
        return;

    io->sending_req = NULL;
    req->cb(req, 0);
}

bool km_io_send_snapshot(struct km_io *io, struct raft_io_send *req, struct raft_message *message)
{
    enum km_err err;

    if (message->install_snapshot.last_index == VOID_INDEX ||
        io->sending.stage != KM_SENDING_NONE || io->sending_req)
        return false;

    /* Others would wait for it: a server that is gone, and one that would refuse it from an earlier
     * leadership. */
    if (message->install_snapshot.term != km_io_core(io)->current_term ||
        (!io->events->hears(io->arg, message->server_id) && !KM_PLANTED(KM_IO_PLANT_PATIENT)))
        return false;
    if (message->install_snapshot.last_index == io->got_index && !KM_PLANTED(KM_IO_PLANT_A))
        message->install_snapshot.last_term = io->got_term;
    if (io->events->level(io->arg) < PIECES_LEVEL) { /* there are servers that know no pieces */
        km_io_send_part(io, message, 0, 0, 0);
        return false;
    }

    err = km_sending_begin(&io->sending, message, io->world->random(io->world) | 1,
                           io->world->boottime_us(io->world));
    if (err != KM_OK) {
        km_log(KM_LOG_WARN, "raft: cannot send a snapshot to server %llu: %s", message->server_id,
               km_err_text(err));
        return false;
    }

    io->sending_term = km_io_core(io)->current_term;
    io->sending_index = message->install_snapshot.last_index;
    io->sending_req = req;
    return true;
}

/* libraft takes a server that did not answer between two ticks for unreachable, and begins its
 * snapshot anew instead of sending it a heartbeat: then there is nothing that it could answer. */
static void send_heartbeats(struct km_io *io)
{
    const struct raft *raft = km_io_core(io);
    struct raft_message m = {.type = RAFT_APPEND_ENTRIES,
                             .append_entries = {.term = raft->current_term,
                                                .prev_log_index = raft->trail.snapshot.index,
                                                .prev_log_term = raft->trail.snapshot.term,
                                                .leader_commit = raft->commit_index}};

    for (unsigned i = 0; i < raft->configuration.n; i++) {
        m.server_id = raft->configuration.servers[i].id;
        if (m.server_id != io->id)
            km_io_send_part(io, &m, 0, 0, 0);
    }
}

void km_io_snapshot_tick(struct km_io *io)
{
    bool is_leader = km_io_core(io)->state == RAFT_LEADER;

    km_sending_tick(&io->sending, io->world->boottime_us(io->world));
    look_at_sending(io);
    if (is_leader && io->n_gets > 0 && !KM_PLANTED(KM_IO_PLANT_U))
        send_heartbeats(io);

    /* most likely for the server that is installing it; a second copy would stop that one for as
     * long as the first */
    if (io->sending.stage != KM_SENDING_NONE || (!is_leader && !io->is_getting))
        void_gets(io);
    start_get(io);
}

void km_io_snapshot_close(struct km_io *io)
{
    if (!io->is_getting) /* else the read that is under way completes them */
        void_gets(io);
    look_at_sending(io);
}

enum km_err km_io_take_piece(struct km_io *io, uint64_t id, const char *address,
                             const struct km_peer_note *piece,
                             void (*before)(void *arg, raft_term term))
{
    struct km_peer_note answer;
    bool is_whole;
    enum km_err err = KM_OK;

    if (!io->recv || io->is_closing)
        return KM_OK;

    is_whole = km_receiving_take(&io->receiving, id, piece, &answer);
    io->events->note(io->arg, id, KM_PEER_PIECE_ANSWER, &answer);
    if (is_whole)
        err = km_io_receive(io, id, address, io->receiving.data, io->receiving.len, before);
    if (is_whole)
        km_receiving_end(&io->receiving);
    return err;
}

void km_io_on_piece_answer(struct km_io *io, uint64_t id, const struct km_peer_note *answer)
{
    km_sending_on_answer(&io->sending, id, answer, io->world->boottime_us(io->world));
    look_at_sending(io);
}

void km_io_on_link_lost(struct km_io *io, uint64_t id)
{
    if (io->sending.stage == KM_SENDING_WAITS && io->sending.to == id &&
        !KM_PLANTED(KM_IO_PLANT_PATIENT))
        km_sending_end(&io->sending);
}

void km_io_forget(struct km_io *io, uint64_t id)
{
    if (io->sending.stage != KM_SENDING_NONE && io->sending.to == id)
        km_sending_end(&io->sending);
    look_at_sending(io);
}
