/* SPDX-License-Identifier: Apache-2.0
 *
 * State shared by the files that implement struct raft_io:
 *
 *   io.c            setup, clock and storage
 *   io_message.c    sending and receiving Raft messages
 *   io_snapshot.c   sending snapshots to followers
 *   io_election.c   election timing
 *
 * Thread: the event loop.
 *
 * Debian builds libraft without assertions, and it trusts its raft_io completely. Comments in this
 * directory name its bugs by their letters in docs/internals/workarounds.md.
 */
#pragma once

#include "server/raft/codec.h"
#include "server/raft/io.h"
#include "server/raft/libraft_internals.h"
#include "server/raft/mutant.h"
#include "server/raft/peer.h"
#include "server/raft/transfer.h"

/* Maximum number of queued snapshot reads. Further requests get a dummy snapshot. */
#define KM_IO_GETS_MAX 8

struct km_io {
    struct raft_io raft_io;
    struct km_platform *platform;
    struct km_disk *disk;
    struct km_disk_state state;
    const struct km_io_events *events;
    void *arg;
    raft_id id;
    raft_id vote;
    raft_term term;
    raft_index stored; /* last durable entry */
    raft_term stored_term;
    raft_term sole_term; /* the term that was started to lead as the sole voter */
    raft_index next_index;
    raft_io_tick_cb tick;
    raft_io_recv_cb recv;
    raft_io_close_cb close;
    bool is_closing;
    unsigned n_local_puts; /* local snapshots that are being written */
    bool has_deferred;

    /* An InstallSnapshot that waits until no snapshot is being written (bug C). */
    struct raft_message deferred;
    char deferred_address[KM_CODEC_ADDRESS_MAX + 1];

    /* The term of the AppendEntries or InstallSnapshot that libraft is processing, or 0. */
    raft_term receiving_term;
    raft_term disrupt_term; /* the only term in which this server may disrupt a leader */
    struct raft_io_snapshot_get *gets[KM_IO_GETS_MAX];
    size_t n_gets;
    bool is_getting;
    uint64_t last_get_us;
    struct km_snapshot_sender sender; /* the outgoing snapshot transfer */

    /* The send request that owns the snapshot data. NULL once its callback has released the
     * data. */
    struct raft_io_send *sending_req;
    raft_term sending_term;
    raft_index sending_index;
    struct km_snapshot_receiver receiver;
    raft_index got_index; /* of the snapshot that was read last */
    raft_term got_term;
};

/* Returns the I/O layer that implements `raft_io`. */
static inline struct km_io *km_io_self(struct raft_io *raft_io)
{
    return raft_io->impl;
}
/* Returns the libraft instance that uses `io`. */
static inline struct raft *km_io_core(struct km_io *io)
{
    return km_raft_of_io(&io->raft_io);
}
/* Returns `memory`, or aborts if it is NULL. Used for small allocations whose failure libraft
 * cannot handle. */
void *km_io_check_alloc(void *memory);

/* Implements raft_io's `send`. */
int km_io_send(struct raft_io *raft_io, struct raft_io_send *req,
               const struct raft_message *message, raft_io_send_cb cb);

/* Encodes and sends `n` entries of an AppendEntries, starting at `first`. Both are 0 for other
 * message types. See struct km_io_events for `ack_term`. A failure is logged and treated as
 * message loss. */
void km_io_send_part(struct km_io *io, const struct raft_message *message, unsigned first,
                     unsigned n, raft_term ack_term);

/* Passes a decoded message to libraft and takes ownership of its contents. */
void km_io_deliver(struct km_io *io, struct raft_message *message);

/* Passes the deferred InstallSnapshot, if any, to libraft. */
void km_io_deliver_deferred(struct km_io *io);

/* Implements raft_io's `snapshot_get`. */
int km_io_snapshot_get(struct raft_io *raft_io, struct raft_io_snapshot_get *req,
                       raft_io_snapshot_get_cb cb);

/* Starts sending an InstallSnapshot. If it returns true, it calls back `req` later, when the
 * snapshot data is no longer needed. Otherwise the message is dropped and the caller completes
 * `req`. */
bool km_io_send_snapshot(struct km_io *io, struct raft_io_send *req, struct raft_message *message);

/* Advances the current transfer and starts the next snapshot read. */
void km_io_snapshot_tick(struct km_io *io);

/* Aborts the transfer and all queued reads. A read that the disk has started still completes. */
void km_io_snapshot_close(struct km_io *io);

/* Returns true if this server is the only voter in `configuration`. */
bool km_io_is_sole_voter(const struct km_io *io, const struct raft_configuration *configuration);

/* Starts a new term if this server is a follower and the only voter, because libraft is about to
 * make it leader (bug M). */
void km_io_renew_sole_term(struct km_io *io);

/* Sets this server's election timeout according to its rank among the voters. */
void km_io_stagger_elections(struct km_io *io);

/* Lets libraft answer the RequestVote `message`, which the caller keeps. This server votes whatever
 * its role (bug W), once its leader has been silent for an election timeout. */
void km_io_deliver_vote_request(struct km_io *io, struct raft_message *message);
