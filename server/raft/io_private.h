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
 * Known bugs in libraft 0.22.1
 *
 * Debian builds libraft without assertions, and it trusts its raft_io completely. The following
 * bugs are worked around in this directory. Other files refer to them by letter (J and R are
 * unused). For most of them, `tests/sim/sim --mutant bug-a` and so on disables the workaround
 * and reproduces the failure.
 *
 * A. If snapshot_get returns a newer snapshot than the leader expected, libraft updates
 * last_index in the InstallSnapshot but not last_term. The follower then stores a wrong term.
 * km_io_send_snapshot corrects the field.
 *
 * B. A follower records a configuration entry under the index of the first new entry in its
 * AppendEntries. If the entry was not the first, a committed membership change can be lost.
 * codec.c starts a new message at each configuration entry and rejects other messages.
 *
 * C. An InstallSnapshot that arrives while a local snapshot is being written causes a NULL
 * dereference. km_io_receive defers the message until the write has finished.
 *
 * D. Reordered AppendEntries results corrupt the leader's record of a follower's progress.
 * peer.c drops every message that is older than one already received.
 *
 * E. A leader restarts a snapshot transfer on each tick without a reply, and so reads and sends
 * the snapshot many times. io_snapshot.c allows one transfer at a time and one read per second.
 *
 * F. Setting an election timeout of 150 ms when the heartbeat is already 15 ms silently triples
 * both. km_io_set_timers sets another heartbeat first.
 *
 * G. A lost InstallSnapshot is not sent again for 30 s. The replica lowers that timeout to 2 s,
 * and the workaround for C defers the message instead of dropping it.
 *
 * H. A candidate that received TimeoutNow keeps setting disrupt_leader in later terms, which
 * would break the leases of later leaders. km_io_send clears the flag.
 *
 * I. A late RequestVoteResult raises the term of a follower or leader. km_io_receive drops it
 * unless this server is a candidate.
 *
 * K. Barrier entries contain 8 bytes of uninitialized heap memory. io_append zeroes them.
 *
 * L. A snapshot taken after a configuration entry was applied, but before libraft marked it as
 * committed, stores the previous configuration. The change is lost at the next start.
 * fsm_snapshot in replica_fsm.c refuses to take a snapshot at that point.
 *
 * M. A sole voter becomes leader without starting a new term, also after a restart or after the
 * removal of the previous leader. One term can then have two leaders. io_load and
 * km_io_renew_sole_term start a new term first.
 *
 * N. A follower that receives entries from index 1 after it has compacted them appends them
 * again at the end of its log. km_io_receive strips the entries that the snapshot covers.
 *
 * O. An AppendEntries that ends below the follower's commit index lowers that index. A later
 * snapshot then contains more than its index says. km_io_receive caps leader_commit.
 *
 * P. A server that is absent from its own latest configuration refuses to vote, so a leader that
 * removes itself can leave a two-voter cluster without a quorum. replica_member.c transfers
 * leadership first and lets the next leader remove it.
 *
 * Q. If one message both commits a configuration entry and carries the next one, the follower
 * never marks the first as committed. A rollback or a snapshot then restores an older
 * configuration. km_io_receive delivers the commit index in a separate message first.
 *
 * S. A server that is elected while a majority's disks are below the capacity threshold cannot
 * append its barrier, and libraft then misses the change of state. Pending requests are not
 * failed when it steps down, and later receive the results of other commands. replica_propose.c
 * applies the threshold to commands only.
 *
 * T. A pre-vote that is refused for its stale term is answered with that same term, so the
 * candidate never learns the newer one. If it has the longest log, no leader is ever elected.
 * km_io_send puts the current term into the refusal.
 *
 * U. A follower that waits for a snapshot receives no heartbeats. If the leader needs it for a
 * quorum and reading the snapshot takes longer than an election timeout, every leader steps down
 * before it can send it. io_snapshot.c sends the heartbeats.
 *
 * V. If an AppendEntries commits an entry that cannot be applied, or conflicts with a committed
 * entry, libraft frees the message's batch twice. km_io_deliver frees the batch itself. A conflict
 * in a heartbeat gives no sign, and is noticed only with the next entry.
 *
 * W. A standby refuses to vote. If it has missed its own promotion and the others need its vote, no
 * leader is ever elected. km_io_deliver_vote_request makes it a voter for that one message.
 *
 * X. A voter stops campaigning as soon as it has the entry that demotes it. If the leader is then
 * lost, the others may need its vote but have shorter logs, and no leader is ever elected.
 * km_io_send sends it no AppendEntries, not even heartbeats, until the demotion is committed.
 */
#ifndef KM_RAFT_IO_PRIVATE_H
#define KM_RAFT_IO_PRIVATE_H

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

/* Passes a decoded message to libraft and takes ownership of its contents. Errors: KM_ERR_CORRUPT,
 * as for km_io_receive. */
enum km_err km_io_deliver(struct km_io *io, struct raft_message *message) KM_CHECKED;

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

#endif
