/* SPDX-License-Identifier: Apache-2.0
 *
 * What the files of the io share. io.c is life, clock and storage; io_message.c what travels;
 * io_snapshot.c snapshots for other servers; io_election.c who campaigns and votes when.
 *
 * libraft (0.22.1, built without asserts) trusts its io wholly, and has bugs of its own that only
 * the io can keep out:
 * - A: an InstallSnapshot whose snapshot is newer than the leader meant carries the wrong
 * last_term. -> patched in send
 * - B: a RAFT_CHANGE that is not the first entry of an AppendEntries is noted at the wrong index.
 * -> split in send (codec.c), refused by decode
 * - C: an InstallSnapshot during an own snapshot: NULL dereference. -> held until the own one is
 * written
 * - D: reordered results corrupt the leader's progress. -> FIFO links (peer.c)
 * - E: InstallSnapshot storms. -> one snapshot on its way at a time, none read meanwhile
 * - F: an election timeout of 150 ms set after a heartbeat of 15 ms becomes 450. -> replica.c sets
 * the heartbeat last
 * - G: a dropped InstallSnapshot is not sent again for 30 s. -> held, not dropped (C); timeout 2 s
 * (replica.c)
 * - H: a candidate that was told to disrupt the leader goes on to disrupt later ones. -> flag
 * cleared in send
 * - I: a late RequestVoteResult bumps the term of a follower or leader. -> dropped unless candidate
 * - K: barrier entries carry 8 bytes of uninitialised heap. -> zeroed in append
 * - L: an own snapshot between two membership entries that were applied in one go has an old
 * configuration. -> refused in replica.c
 * - M: a sole voter elects itself without a new term, also after a restart or when the leader
 * before it was removed: two leaders in one term. -> a new term before: io_load,
 * km_io_renew_sole_term
 * - N: entries from index 1 that this server has compacted away meanwhile are appended again at its
 * end. -> receive cuts off what the snapshot covers
 * - O: an AppendEntries that ends before the follower's commit index moves that back: a snapshot
 * then holds more than its index says. -> leader_commit capped in receive
 * - P: a server that is not in its own latest configuration refuses votes, so a leader that removes
 * itself can leave two voters without a majority. -> replica_member.c hands over first
 * - Q: a follower that learns in one message that a membership entry is committed and what the next
 * one is never notes the first as committed: a rollback or a snapshot brings back an older
 * configuration. -> receive gives it the commit index first
 * - S: a server elected while a majority's disks are nearly full cannot append its barrier, and
 * libraft then overlooks that it leads: what it is asked for is not failed when it steps down, and
 * answered with another command's result later. -> replica_propose.c asks for room for commands
 * only
 * - T: a pre-vote that is refused for its old term is answered with that term, so the candidate
 * never learns the newer one: if its log is the longest, nobody is ever elected. -> the answer gets
 * the newer term in send
 * - U: a server that waits for a snapshot hears no heartbeat, and a leader that has no majority
 * without it does not last: if the snapshot is read for longer than an election timeout, none ever
 * does. -> io_snapshot.c sends heartbeats
 *
 * Thread: loop thread.
 */
#ifndef KM_RAFT_IO_PRIVATE_H
#define KM_RAFT_IO_PRIVATE_H

#include "server/raft/codec.h"
#include "server/raft/io.h"
#include "server/raft/libraft_internals.h"
#include "server/raft/mutant.h"
#include "server/raft/peer.h"
#include "server/raft/transfer.h"

#define KM_IO_GETS_MAX 8 /* reads of the snapshot that wait; more are answered with a void one */

struct km_io {
    struct raft_io raft_io;
    struct km_platform *platform;
    struct km_disk *disk;
    struct km_disk_state state;
    const struct km_io_events *events;
    void *arg;
    raft_id id, vote;
    raft_term term;
    raft_index stored; /* last entry on the disk */
    raft_term stored_term;
    raft_term sole_term; /* taken to lead as the only voter */
    raft_index next_index;
    raft_io_tick_cb tick;
    raft_io_recv_cb recv;
    raft_io_close_cb close;
    bool is_closing;
    unsigned n_local_puts; /* own snapshots being written */
    bool has_deferred;
    struct raft_message deferred; /* InstallSnapshot that waits for them or for another one; its
                                 address: held_address */
    char deferred_address[KM_CODEC_ADDRESS_MAX + 1];
    raft_term receiving_term; /* of the AppendEntries or InstallSnapshot that libraft is looking at;
                                 0: none */
    raft_term disrupt_term;   /* the only term in which this server may disrupt a leader */
    struct raft_io_snapshot_get *gets[KM_IO_GETS_MAX];
    size_t n_gets;
    bool is_getting;
    uint64_t last_get_us;
    struct km_snapshot_sender sender; /* the snapshot that another server gets */
    struct raft_io_send *sending_req; /* its data are libraft's until this is called back; NULL:
                                         they are not needed any more */
    raft_term sending_term;
    raft_index sending_index;
    struct km_snapshot_receiver receiver;
    raft_index got_index; /* of the snapshot that was read last */
    raft_term got_term;
};

static inline struct km_io *km_io_self(struct raft_io *raft_io)
{
    return raft_io->impl;
}
/* libraft's own state. */
static inline struct raft *km_io_core(struct km_io *io)
{
    return km_raft_of_io(&io->raft_io);
}
/* `memory` for a few words; ends the process if it is NULL, since a server without it cannot keep
 * its promises to libraft. */
void *km_io_check_alloc(void *memory);

/* io_message.c. struct raft_io's send. */
int km_io_send(struct raft_io *raft_io, struct raft_io_send *req,
               const struct raft_message *message, raft_io_send_cb cb);
/* Sends `n` of the message's entries from `first` on; 0, 0 for a message of another kind.
 * `ack_term` as in struct km_io_events. */
void km_io_send_part(struct km_io *io, const struct raft_message *message, unsigned first,
                     unsigned n, raft_term ack_term);
/* Hands libraft the InstallSnapshot that waited for this server's own snapshot, if there is one. */
void km_io_deliver_deferred(struct km_io *io);

/* io_snapshot.c. struct raft_io's snapshot_get. */
int km_io_snapshot_get(struct raft_io *raft_io, struct raft_io_snapshot_get *req,
                       raft_io_snapshot_get_cb cb);
/* Sends what was read. True if it is under way; libraft's memory is needed until `req` is called
 * back. */
bool km_io_send_snapshot(struct km_io *io, struct raft_io_send *req, struct raft_message *message);
/* Lets what is under way go on, and begins the next read. */
void km_io_snapshot_tick(struct km_io *io);
/* Ends all of it, but for a read that the disk has begun. */
void km_io_snapshot_close(struct km_io *io);

/* io_election.c. The only voter of the configuration is this server. */
bool km_io_is_sole_voter(const struct km_io *io, const struct raft_configuration *configuration);
/* A follower that became the only voter will elect itself: it gets a new term first. */
void km_io_renew_sole_term(struct km_io *io);
/* Sets when this server campaigns if its leader stays silent. */
void km_io_stagger_elections(struct km_io *io);
/* A candidate heard of another one, who asks for its vote: decides which of them tries again first.
 */
void km_io_break_tie(struct km_io *io, const struct raft_request_vote *other);
/* Lets this server vote once its leader has been silent for an election timeout. */
void km_io_forget_silent_leader(struct km_io *io);

#endif
