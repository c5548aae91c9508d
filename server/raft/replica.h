/* SPDX-License-Identifier: Apache-2.0
 *
 * One server's replica of the store. It runs libraft, applies committed commands to the store,
 * maintains the lease (lease.h), forwards requests to the leader, and changes the membership.
 *
 * Threads: functions marked [any] may be called on any thread. Functions marked [worker] block
 * and must not be called on the event loop. All others run on the event loop.
 */
#pragma once

#include "server/disk/disk.h"
#include "server/raft/link.h"
#include "server/raft/member.h"
#include "server/store/store_members.h"

struct km_replica;

/* The clocks, randomness and event loop that a replica uses. platform_uv.c and the simulator
 * implement it. */
struct km_platform {
    /* A monotonic clock that keeps running during suspend. */
    uint64_t (*boottime_us)(struct km_platform *platform);
    uint64_t (*utc_ms)(struct km_platform *platform);
    uint64_t (*random)(struct km_platform *platform);
    /* Calls `cb` on the event loop every `interval_ms`. An interval of 0 stops the timer. */
    void (*set_timer)(struct km_platform *platform, unsigned interval_ms, void (*cb)(void *arg),
                      void *arg);
    /* [any] Schedules set_wake's callback, if any, on the event loop. Calls may be coalesced. */
    void (*wake)(struct km_platform *platform);
    void (*set_wake)(struct km_platform *platform, void (*cb)(void *arg), void *arg);
};

struct km_replica_conf {
    uint64_t id;
    const char *self_address; /* see km_member_pack */

    /* The election timeout until the log has settings. A first leader writes it to the log. */
    unsigned initial_election_ms;

    /* Minimum number of entries between snapshots; default 8192. A large store raises it. */
    unsigned snapshot_threshold;
    unsigned snapshot_trailing; /* entries kept after a snapshot; default 8192 */

    /* Obsolete records are erased from disk after one to two periods. 0 disables this. */
    unsigned erase_period_ms;

    /* Set on the first start after bootstrap, when this server cannot have voted yet. */
    bool skip_boot_wait;

    /* The [members] of server.conf. Their peer addresses are tried before the advertised ones, and
     * a joining server accepts them until it appears in a configuration. */
    const struct km_member *peers;
    size_t n_peers;
};

/* Loads the disk and starts the replica. It borrows `platform`, `disk`, `link` and `store` until
 * km_replica_stop's callback. `on_fatal` is called, on any thread, when the server must stop,
 * for example because a command cannot be applied or the server was removed. Errors:
 * KM_ERR_CORRUPT, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_replica_start(const struct km_replica_conf *conf, struct km_platform *platform,
                             struct km_disk *disk, struct km_link *link, struct km_store *store,
                             void (*on_fatal)(void *arg, const char *reason), void *arg,
                             struct km_replica **ret, struct km_error *error) KM_CHECKED;

/* Stops and frees the replica, then calls `cb`. A leader first tries to transfer leadership, for
 * two election timeouts, but at most 10 s. Pending requests fail with KM_ERR_CLOSED or
 * KM_ERR_UNDECIDED. The disk is closed. */
void km_replica_stop(struct km_replica *replica, void (*cb)(void *arg), void *arg);

/* [any] Returns true while this server holds a lease, which means that its store reflects every
 * completed revocation. There may be no leader. Lock-free. Check it again before releasing a
 * result. */
bool km_replica_has_lease(const struct km_replica *replica);

/* [any] Returns false if the lease must not be relied on for a caller that estimates
 * km_replica_time_ms as `caller_ms`, because this machine may have been paused. Such a request
 * needs km_replica_confirm. Lock-free, and changes nothing. */
bool km_replica_lease_covers(const struct km_replica *replica, uint64_t caller_ms);

/* [any] Likewise for km_replica_read, which a shorter pause can make wrong. */
bool km_replica_read_covers(const struct km_replica *replica, uint64_t caller_ms);

/* How long the loss of one server can delay a request, by the cluster's timers. */
struct km_replica_waits {
    unsigned election_ms;   /* one that needs a leader */
    unsigned revocation_ms; /* one that also waits for leases */
};

/* [any] Returns those times, or zeros until the timers are known. Lock-free. */
struct km_replica_waits km_replica_waits(const struct km_replica *replica);

/* [any] Returns true if this server is the leader and has applied a barrier of its term. */
bool km_replica_is_leader(const struct km_replica *replica);

/* [any] Returns the time of day on which most members agree, in milliseconds since 1970 (UTC).
 * Use it instead of the local clock for all decisions about expiry. It moves backwards if most
 * clocks do. */
uint64_t km_replica_time_ms(const struct km_replica *replica);

/* [any] Returns false just after a pause of this machine, while km_replica_time_ms may still rest
 * on messages from before it. */
bool km_replica_is_time_settled(const struct km_replica *replica);

/* [any] Returns false, with a reason, if the local clock is too far from km_replica_time_ms. */
bool km_replica_check_clock(const struct km_replica *replica, struct km_error *error);

/* Reports the outcome of a request. On success, `index` is its log index. `result` is NULL
 * unless a command succeeded, and is valid during the call. It runs on the event loop, or on the
 * caller's thread if the request could not be queued. */
typedef void (*km_propose_cb)(void *arg, enum km_err err, uint64_t index,
                              const Kml__Result *result);

/* [any] Proposes `command`, forwarding it to the leader if necessary. Takes ownership of the
 * command, which must be malloc'ed throughout. The leader sets its time.
 *
 * `cb` runs once this server has applied the command. For a revoking command (destroy, replace,
 * PIN change, token initialization, key state and others), it also waits until every server
 * has applied it or lost its lease.
 *
 * After KM_ERR_UNDECIDED the command may still take effect. After these errors it was not
 * proposed:
 * - KM_ERR_NOT_LEADER, KM_ERR_CLOSED, KM_ERR_BUSY, KM_ERR_FULL, KM_ERR_NOMEM
 * - KM_ERR_VERSION: it needs a higher feature level than the cluster's, or sets a level that
 *   some member does not support
 * - KM_ERR_TOO_LARGE: it exceeds KM_COMMAND_MAX
 * - KM_ERR_ARG: km_store_check refuses it */
void km_replica_propose(struct km_replica *replica, Kml__Command *command, km_propose_cb cb,
                        void *arg);

/* [worker] The blocking form of km_replica_propose. Returns KM_ERR_UNDECIDED after `deadline_ms`
 * from now. The caller frees `*ret`. Both outputs may be NULL. */
enum km_err km_replica_change(struct km_replica *replica, Kml__Command *command,
                              unsigned deadline_ms, uint64_t *ret_index,
                              Kml__Result **ret) KM_CHECKED;

/* [worker] Waits until no server can use anything that was revoked before this call.
 *
 * Call it before answering a retried revocation from its stored result (km_store_result): the
 * original leader may have failed before the older leases expired. After an error
 * (KM_ERR_TIMEOUT, KM_ERR_UNDECIDED, KM_ERR_NOT_LEADER, KM_ERR_BUSY, KM_ERR_CLOSED) the
 * guarantee does not hold. */
enum km_err km_replica_await_revocations(struct km_replica *replica,
                                         unsigned deadline_ms) KM_CHECKED;

/* [worker] Asks all other members to endorse their revocation notices for a client's `nonce`
 * (common/wire/revocation.h). Stores the first `n_wanted` endorsements in `ret`, in memory from
 * `allocator`. Returns their number, which is lower if too few came within `timeout_ms`. */
size_t km_replica_collect_endorsements(struct km_replica *replica, const uint8_t *nonce,
                                       size_t n_wanted, unsigned timeout_ms,
                                       ProtobufCAllocator *allocator, ProtobufCBinaryData *ret);

/* [any] Obtains the leader's commit index and calls `cb` once this server has applied it. The
 * store then reflects every change that was acknowledged before this call. Concurrent reads
 * share one request to the leader. */
void km_replica_read(struct km_replica *replica, km_propose_cb cb, void *arg);

/* [worker] The blocking form of km_replica_read. Errors: KM_ERR_NOT_LEADER, KM_ERR_TIMEOUT,
 * KM_ERR_CLOSED. */
enum km_err km_replica_sync(struct km_replica *replica, unsigned deadline_ms) KM_CHECKED;

/* [any] Like km_replica_read, but independent of clocks: a majority confirms the leader's term
 * in a round that starts after this call. */
void km_replica_confirm(struct km_replica *replica, km_propose_cb cb, void *arg);

/* [worker] The blocking form of km_replica_confirm. */
enum km_err km_replica_sync_strict(struct km_replica *replica, unsigned deadline_ms) KM_CHECKED;

/* [worker] Must succeed before the member `id` gains or loses its vote, because Raft uses a new
 * configuration at once, and cannot undo it without that configuration's majority. Waits to hear
 * from that majority, including a new voter. Returns KM_ERR_QUORUM after `deadline_ms` or 5 s,
 * whichever is shorter. */
enum km_err km_replica_await_quorum(struct km_replica *replica, uint64_t id, bool will_vote,
                                    unsigned deadline_ms) KM_CHECKED;

/* [worker] Adds a member. It joins as a spare, catches up as a standby, and then becomes a voter
 * unless member->role is RAFT_STANDBY.
 *
 * This and the next two functions forward the change to the leader, and wait for at most
 * `deadline_ms`. Errors: KM_ERR_EXISTS, KM_ERR_NOT_FOUND, KM_ERR_NOT_LEADER, KM_ERR_BUSY
 * (another change is in progress), KM_ERR_DENIED (the member is the only voter), KM_ERR_TIMEOUT,
 * KM_ERR_UNDECIDED. */
enum km_err km_replica_add(struct km_replica *replica, const struct km_member *member,
                           unsigned deadline_ms) KM_CHECKED;

/* [worker] Sets a member's role to RAFT_VOTER or RAFT_STANDBY. A leader transfers leadership
 * before it is demoted. */
enum km_err km_replica_assign(struct km_replica *replica, uint64_t id, int role,
                              unsigned deadline_ms) KM_CHECKED;

/* [worker] Removes a member. Later revocations wait until its lease has expired. A leader transfers
 * leadership before it is removed. */
enum km_err km_replica_remove(struct km_replica *replica, uint64_t id,
                              unsigned deadline_ms) KM_CHECKED;

/* [worker] Makes the voter `id` the leader. Proposals wait while it catches up, for at most an
 * election timeout; after that the leader stays and the result is KM_ERR_TIMEOUT. Errors: as for
 * km_replica_add, KM_ERR_ARG (it is not a voter), KM_ERR_NET (the leader has no contact with it).
 */
enum km_err km_replica_transfer(struct km_replica *replica, uint64_t id,
                                unsigned deadline_ms) KM_CHECKED;

/* [any] Returns true if this server has no working leader and reaches no majority of the
 * voters. Writes the names of the unreachable voters, such as "b, c", to the `len` bytes at
 * `ret`; `len` may be 0. */
bool km_replica_lacks_majority(struct km_replica *replica, char *ret, size_t len);

/* [any] Returns true if km_replica_lacks_majority has held for a second, and so is more than a
 * start or a reconnection. Clients then stop retrying their changes. */
bool km_replica_has_lost_quorum(struct km_replica *replica);

/* [any] Writes to `error`, which may be NULL, why this server has no lease or no quorum. */
void km_replica_explain_no_lease(struct km_replica *replica, struct km_error *error);

struct km_replica_status {
    uint64_t term, commit_index, applied, leader;
    bool has_lease;
    bool is_started; /* it takes part in Raft */
    bool has_quorum; /* it heard from the leader, or as leader from a majority, just now */
    size_t n_members;
};

/* [any] Gets this server's view of the cluster, and ret->n_members members, at most `max`. */
void km_replica_status(struct km_replica *replica, struct km_replica_status *ret,
                       struct km_member *ret_members, size_t max);

/* [any] Returns the entry of km_replica_conf.peers with the id and name of `member`, or NULL. */
const struct km_member *km_replica_configured_member(const struct km_replica *replica,
                                                     const struct km_member *member);

/* [any] Returns a number that changes with the committed members, their addresses, the revocation
 * notices and the history. */
uint64_t km_replica_members_version(const struct km_replica *replica);

/* [any] Returns the first 8 bytes of the history id, little endian, or 0 if it is not known yet.
 * Lock-free. */
uint64_t km_replica_history_tag(const struct km_replica *replica);

/* [any] True if a server of another history that is no member has just tried to connect. */
bool km_replica_hears_other_history(const struct km_replica *replica);

/* [any] Returns a copy of the cluster-wide record, allocated from `allocator`, or NULL if out of
 * memory. Unlike the store's record, it includes the history and the server records on disk even
 * before the log has been applied. */
Kml__ClusterState *km_replica_cluster(struct km_replica *replica, ProtobufCAllocator *allocator);

/* [any] Returns true if `identity` has this server's key, or a member's name and current key. */
bool km_replica_is_member_certificate(struct km_replica *replica,
                                      const struct km_identity *identity);

/* [loop] True if the replica has stopped because `keymoot recover` on another member replaced its
 * history, or because the leader's log conflicts with a committed entry. */
bool km_replica_is_superseded(const struct km_replica *replica);
