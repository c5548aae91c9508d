/* SPDX-License-Identifier: Apache-2.0
 *
 * What the files of the replica share: its state, and who calls whom. replica.c is life and
 * libraft; replica_peer.c talks to other servers; replica_propose.c, replica_read.c and
 * replica_member.c are the three things one can ask of it; replica_wait.c waits for them on
 * workers' threads.
 *
 * Everything here belongs to the loop thread, except the inbox, the status and the atomics.
 */
#ifndef KM_RAFT_REPLICA_PRIVATE_H
#define KM_RAFT_REPLICA_PRIVATE_H

#include "server/raft/io.h"
#include "server/raft/lease.h"
#include "server/raft/libraft_internals.h"
#include "server/raft/mutant.h"
#include "server/raft/peer.h"
#include "server/raft/replica.h"

#include <pthread.h>
#include <stdatomic.h>
#include <sys/queue.h>

#define KM_REPLICA_MEMBERS_MAX 32
#define KM_REPLICA_PEERS_MAX 64       /* members, and removed ones that are told so */
#define KM_REPLICA_PROPOSALS_MAX 4096 /* in work; more are BUSY */
#define KM_REPLICA_READS_MAX 65536
#define KM_REPLICA_WAIT_MS 5000           /* for a leader, or for its answer */
#define KM_REPLICA_REMOVAL_NOTICE_MS 2000 /* how long a removed member is told that it is */
#define KM_REPLICA_INFLIGHT 256
#define KM_REPLICA_INSTALL_MS 2000
#define KM_REPLICA_RESERVE_KIB                                         \
    4096 /* free on the disks of a majority, else commands are refused \
          */

/* Where a proposal is. */
enum km_proposal_state {
    KM_PROPOSAL_WAITING,    /* for a leader, or for its barrier */
    KM_PROPOSAL_IN_RAFT,    /* libraft has it */
    KM_PROPOSAL_FORWARDED,  /* the leader has it */
    KM_PROPOSAL_LEASE_WAIT, /* applied; older grants must run out or be superseded */
    KM_PROPOSAL_APPLYING,   /* the leader answered; this server has not applied it yet */
};
struct km_proposal {
    TAILQ_ENTRY(km_proposal) link;
    enum km_proposal_state state;
    struct km_replica *replica;
    struct raft_apply apply;
    Kml__Command *command;
    bool waits_for_leases; /* wait for older grants whatever the command is */
    uint64_t deadline_us, retry_us;
    km_propose_cb cb; /* asked here, or ... */
    void *arg;
    uint64_t requester, request_id;    /* ... by that member under that number */
    uint64_t forward_id, leader, term; /* to whom it was forwarded */
    uint64_t index;
    Kml__Result *result;
    struct km_lease_wait *wait;
};
TAILQ_HEAD(km_proposals, km_proposal);

/* A read, or a wait for an index. */
struct km_pending_read {
    TAILQ_ENTRY(km_pending_read) link;
    uint64_t index; /* 0: the leader's commit index is not known yet */
    bool is_strict; /* a majority has to confirm it, whatever the leases say, in a round that began
                       after ... */
    uint64_t since_us;
    uint64_t deadline_us;
    km_propose_cb cb;
    void *arg;
};
TAILQ_HEAD(km_pending_reads, km_pending_read);

enum km_member_operation {
    KM_MEMBER_ADD = 1,
    KM_MEMBER_REMOVE,
    KM_MEMBER_ADD_STANDBY,
    KM_MEMBER_PROMOTE,
    KM_MEMBER_DEMOTE
};
enum km_member_stage {
    KM_STAGE_WAITING,
    KM_STAGE_FORWARDED,
    KM_STAGE_CHANGING,
    KM_STAGE_LEASE_WAIT
};
struct km_member_change {
    TAILQ_ENTRY(km_member_change) link;
    enum km_member_operation operation;
    enum km_member_stage stage;
    struct km_replica *replica;
    struct raft_change change;
    uint64_t id;
    char address[KM_MEMBER_PACKED_MAX];
    uint64_t deadline_us, retry_us;
    km_propose_cb cb;
    void *arg;
    uint64_t requester, request_id;
    uint64_t forward_id, leader, term;
    struct km_lease_wait *wait;
};
TAILQ_HEAD(km_member_changes, km_member_change);

struct km_replica_peer {
    uint64_t id;
    struct km_peer_order order;
    uint64_t heard_us;
    bool is_up;
    char down_reason[KM_LINK_REASON_MAX]; /* why it is not heard, as far as the link knows */
    char mismatch[KM_LINK_REASON_MAX]; /* of history or keys at the last contact; kept when it stops
                                        */
    bool excludes_us;                  /* see km_link_events.on_mismatch */
    uint64_t clock_offset_ms;          /* its time of day minus our CLOCK_BOOTTIME */
    uint64_t applied;
    uint32_t feature_level;   /* highest that it knows, as it said last; 0: not heard of */
    uint64_t read_request_id; /* its read that waits for our lease; 0: none */
    uint64_t read_since_us;   /* or for a round that began after this; 0: the lease is enough */
    uint64_t confirmed;       /* the last round that it confirmed */
    uint64_t removal_notice_until_us, removal_index; /* it was removed */
    char address[KM_MEMBER_PACKED_MAX];
    uint64_t rejection_logged_us, members_sent_us;

    bool has_replied; /* its claim (replica_claim.c) */

    bool has_no_space; /* its disk is full, as it said last */
};

/* What an entry answered, until the callbacks of its event have run. */
struct km_applied_result {
    struct km_applied_result *next;
    Kml__Result *result;
};

/* Something that another thread asked for. */
struct km_inbox_item {
    STAILQ_ENTRY(km_inbox_item) link;
    struct km_proposal *proposal;
    struct km_pending_read *read;
    struct km_member_change *change;
};
STAILQ_HEAD(km_inbox, km_inbox_item);

/* See replica_erase.c. Each index stands for all entries up to it. */
struct km_erasure {
    uint64_t noted;      /* obsolete when the current period began */
    uint64_t due;        /* to be erased now */
    uint64_t compacting; /* dropped by the latest own snapshot, once that is written */
    uint64_t compacted;  /* dropped from the log */
    uint64_t scrubbed;   /* passed to the disk's scrub */
    uint64_t period_end_us;
    bool has_caught_up;
    bool is_tick_pending;
};

struct km_replica {
    struct km_replica_conf conf;
    char *self_address;
    struct km_member *joining_peers;
    struct km_platform *platform;
    struct km_disk *disk;
    struct km_link *link;
    struct km_store *store;
    void (*on_fatal)(void *arg, const char *reason);
    void *fatal_arg;
    bool is_fatal;
    bool is_superseded; /* see km_link_events.on_superseded */

    struct km_io *io;
    struct raft *raft;
    struct raft_fsm fsm;
    bool is_started; /* raft_start was called: the boot wait is over */
    uint64_t boot_end_us;
    uint64_t ticked_us;      /* when the last tick came */
    uint64_t log_commands;   /* applied since the last snapshot */
    uint64_t log_bytes;      /* their size */
    uint64_t quorum_lost_us; /* since when the majority is missing; 0: it is not */
    bool is_quorum_loss_logged;
    struct km_applied_result *applied_results;

    struct km_erasure erasure;
    _Atomic uint64_t clock_offset_ms; /* the cluster's time of day minus CLOCK_BOOTTIME */
    _Atomic bool is_clock_wrong;

    struct km_lease lease;
    _Atomic uint64_t applied;
    _Atomic uint64_t members_index;
    _Atomic bool is_leader; /* with a barrier of its own term applied */
    uint64_t epoch;         /* of this start */
    uint64_t sequence; /* of the last message sent. One for all: a new server may already have heard
                          what was meant for the one whose name and address it took */
    uint64_t next_id;  /* of questions to the leader */

    enum raft_state seen_state; /* what libraft said at the last look */
    raft_term seen_term;
    uint64_t seen_leader;
    raft_index seen_committed, seen_uncommitted;
    bool was_member;
    struct raft_barrier barrier;
    bool is_barrier_pending;
    raft_term barrier_term;
    struct raft_barrier noop_barrier; /* see nudge in replica_propose.c */
    bool is_noop_pending, needs_noop;

    struct km_replica_peer peers[KM_REPLICA_PEERS_MAX];
    size_t n_peers;
    struct raft_configuration
        learned; /* newer than ours, as another member told us: its servers are let in */
    uint64_t learned_index;
    uint64_t learned_from; /* 0: this server's own disk */
    struct {
        Kml__ClusterState
            *cluster; /* from the store, or from the disk while `is_preview`; set under `lock` */
        uint8_t own_tls_key[KM_TLS_KEY_LEN]; /* under `lock` */
        bool is_preview;
        uint64_t preview_index; /* the end of the log at start */
        uint64_t version;       /* km_store_cluster_version of `cluster` */
        uint64_t next_check_us;
        _Atomic uint64_t history_tag;
        _Atomic uint64_t n_notices;
    } keys;
    struct km_peer_watermark
        peer_watermarks[KM_PEER_WATERMARKS_MAX]; /* what the others had on their disks */
    size_t n_peer_watermarks;
    bool has_unsaved_watermarks;
    uint64_t watermark_sent_us; /* when this server last said what it has */
    struct {
        bool is_set;
        uint64_t id, stamp_us;
        raft_term term;
    } incoming; /* the leader's message that libraft is looking at */

    struct km_proposals proposals;
    size_t n_proposals;
    struct km_pending_reads reads;     /* not asked yet */
    struct km_pending_reads requested; /* in the question `ask_id` */
    struct km_pending_reads indexed;   /* wait for an index to be applied */
    size_t n_reads;
    uint64_t read_request_id, read_leader, read_deadline_us;
    uint64_t round,
        round_us; /* leader: what the others are to confirm, and when that began; 0: nothing */
    raft_term round_term;
    uint64_t confirmed_us; /* when the newest confirmed round of round_term began */
    struct km_member_changes changes;
    bool is_changing;       /* libraft has a membership change of ours */
    raft_term leaving_term; /* in which leadership is being handed over, to be removed by the next
                               leader */
    struct raft_transfer leaving;

    enum { KM_RUNNING, KM_HANDING_OVER, KM_TRANSFERRING, KM_CLOSING } phase;
    uint64_t phase_end_us;
    struct raft_transfer transfer;
    bool is_transfer_pending;
    void (*stop_cb)(void *arg);
    void *stop_arg;

    pthread_mutex_t lock; /* inbox, status */
    struct km_inbox inbox;
    bool is_inbox_closed;
    struct km_replica_status status;
    struct km_member status_members[KM_REPLICA_MEMBERS_MAX];
};

/* replica.c */
uint64_t km_replica_now_us(const struct km_replica *replica);
void km_replica_fatal(struct km_replica *replica, const char *reason);
/* After every event that went into libraft: completed requests, changes of state, what waits. */
void km_replica_advance(struct km_replica *replica);
/* Tells the lease what libraft's state is now; before anything is sent. */
void km_replica_sync_lease(struct km_replica *replica);
/* True for the leader once its barrier is applied. */
bool km_replica_is_ready(const struct km_replica *replica);
/* The known leader; 0: none. */
uint64_t km_replica_leader(struct km_replica *replica);
/* Posts to the loop; false once the replica is stopping. */
bool km_replica_post(struct km_replica *replica, struct km_inbox_item *request);

/* replica_peer.c */
struct km_replica_peer *km_replica_peer(struct km_replica *replica, uint64_t id, bool may_add);
void km_replica_link_members(struct km_replica *replica);
/* True if `id` is in both the newest and the committed configuration. */
bool km_replica_is_member(const struct km_replica *replica, uint64_t id);
/* Drops peers that only an obsolete announcement named, and ends a server that finds itself
 * removed. */
void km_replica_check_removed(struct km_replica *replica);
void km_replica_send(struct km_replica *replica, uint64_t id, enum km_peer_kind kind, uint8_t *data,
                     size_t len, raft_term ack_term);
void km_replica_send_control(struct km_replica *replica, uint64_t id, enum km_peer_kind kind,
                             const struct km_peer_control *control);
void on_leader_message(void *replica, raft_term term);
extern const struct km_link_events km_replica_link_events, km_replica_closed_link_events;

/* replica_keys.c */
/* Reads history and keys from the disk, so that peers can be judged before the log is applied. */
void km_keys_init(struct km_replica *replica, const struct km_disk_state *state);
/* Passes changes in the store on to the link. */
void km_keys_refresh(struct km_replica *replica);
/* At the leader, submits the next missing binding or revocation. */
void km_keys_run(struct km_replica *replica);
/* The key that `id` is bound to, borrowed until the next refresh, or NULL. */
const uint8_t *km_keys_member_key(const struct km_replica *replica, uint64_t id);
/* The fingerprint of the TLS key that `id` uses now; zero if unknown. */
void km_keys_tls_key(struct km_replica *replica, uint64_t id, uint8_t ret[KM_TLS_KEY_LEN]);
/* True if `id` was removed in this history. */
bool km_keys_is_removed(const struct km_replica *replica, uint64_t id);

/* replica_status.c */
bool km_replica_has_heard(const struct km_replica *replica, const struct km_replica_peer *peer,
                          uint64_t within_us);
/* Takes down who is there for km_replica_status. */
void km_replica_publish(struct km_replica *replica);
/* The server's log says when the majority is lost and when it is back: not of a moment, as at each
 * start. */
void km_replica_log_quorum_change(struct km_replica *replica);

/* replica_clock.c */
/* Recomputes the cluster's time, and logs when this server's clock starts or stops differing from
 * it. */
void km_replica_update_clock(struct km_replica *replica);

/* replica_erase.c */
/* Advances the schedule of erasure. Call it on each tick, before libraft's. */
void km_erasure_tick(struct km_replica *replica);
/* True if libraft must take a snapshot regardless of the log's length. */
bool km_erasure_needs_snapshot(const struct km_replica *replica);
/* Returns how many entries to keep behind the snapshot that is being taken: 1 to `trailing`. */
uint64_t km_erasure_begin_snapshot(struct km_replica *replica, uint64_t trailing);
/* Reports that the log on disk no longer includes the entries up to `index`. */
void km_erasure_on_compacted(struct km_replica *replica, uint64_t index);

/* replica_claim.c */
void km_watermarks_tick(struct km_replica *replica);
/* Before the start: enough others know of nothing newer. */
bool km_watermarks_have_quorum(struct km_replica *replica);
/* Tells `id` what is on this server's disk. */
void km_watermarks_announce(struct km_replica *replica, uint64_t id);
/* Puts this server's claim behind the raft message `data`, which it may move. NULL when out of
 * memory. */
uint8_t *km_watermarks_attach(struct km_replica *replica, uint8_t *data, size_t *len);
/* Takes the claim of `from` off the end of a raft message. False if there is none, or if `from` has
 * forgotten something: then it is told so, and the message counts for nothing. */
bool km_watermarks_detach(struct km_replica *replica, uint64_t from, uint64_t epoch,
                          const uint8_t *data, size_t *len);
void km_watermarks_on_announcement(struct km_replica *replica, uint64_t from,
                                   const struct km_peer_control *control);
void km_watermarks_on_reply(struct km_replica *replica, uint64_t from,
                            const struct km_peer_control *control);

/* replica_propose.c */
void km_proposals_add(struct km_replica *replica, struct km_proposal *proposal);
void km_proposals_run(struct km_replica *replica);
/* The first leader's first entry: a new cluster begins at the feature level of its founders. */
void km_proposals_set_initial_level(struct km_replica *replica);
/* Appends a copy of `command` to the log of this leader, without waiting for its barrier. `cb` may
 * be NULL; its argument is the replica. */
void km_proposals_submit(struct km_replica *replica, Kml__Command *command, km_propose_cb cb);
/* Submits a random history id. */
void km_proposals_begin_history(struct km_replica *replica, km_propose_cb cb);
void km_proposals_fail(struct km_replica *replica);
void km_proposals_on_request(struct km_replica *replica, uint64_t from,
                             const struct km_peer_control *control);
void km_proposals_on_reply(struct km_replica *replica, uint64_t from,
                           const struct km_peer_control *control);
void km_replica_propose_lease_wait(struct km_replica *replica, const uint8_t *token,
                                   km_propose_cb cb,
                                   void *arg); /* [any] see km_replica_await_revocations */
void km_proposal_free(struct km_proposal *proposal);

/* replica_read.c */
void km_reads_add(struct km_replica *replica, struct km_pending_read *read);
void km_reads_run(struct km_replica *replica);
void km_reads_fail(struct km_replica *replica);
void km_reads_on_request(struct km_replica *replica, uint64_t from,
                         const struct km_peer_control *control);
void km_reads_on_confirm(struct km_replica *replica, uint64_t from,
                         const struct km_peer_control *control);
void km_reads_on_confirm_reply(struct km_replica *replica, uint64_t from,
                               const struct km_peer_control *control);
void km_reads_on_reply(struct km_replica *replica, uint64_t from,
                       const struct km_peer_control *control);

/* replica_member.c */
void km_member_add(struct km_replica *replica, uint64_t id, const char *address,
                   unsigned deadline_ms, km_propose_cb cb, void *arg); /* [any] */
void km_member_remove(struct km_replica *replica, uint64_t id, unsigned deadline_ms,
                      km_propose_cb cb, void *arg); /* [any] */
/* [any] PROMOTE, DEMOTE, or one of the above. `address` is empty but for those that add. */
void km_member_change(struct km_replica *replica, enum km_member_operation operation, uint64_t id,
                      const char *address, unsigned deadline_ms, km_propose_cb cb, void *arg);
void km_changes_add(struct km_replica *replica, struct km_member_change *change);
void km_changes_run(struct km_replica *replica);
void km_changes_fail(struct km_replica *replica);
void km_changes_on_request(struct km_replica *replica, uint64_t from,
                           const struct km_peer_control *control);
void km_changes_on_reply(struct km_replica *replica, uint64_t from,
                         const struct km_peer_control *control);

#endif
