/* SPDX-License-Identifier: Apache-2.0
 *
 * The replica: libraft with our raft_io under it and the store on top. It proposes, knows whether
 * it is fresh (leases, design D8), forwards proposals to the leader, and manages members.
 *
 * Threads: it owns the loop thread's work. Functions marked [any] may be called on any thread; the
 * others on the loop thread only. Blocking functions [worker] must not be called on the loop
 * thread.
 */
#ifndef KM_RAFT_REPLICA_H
#define KM_RAFT_REPLICA_H

#include "server/disk/disk.h"
#include "server/raft/link.h"
#include "server/store/store_members.h"

struct km_replica;

/* What surrounds a replica; real (uv, CLOCK_BOOTTIME, getrandom) or simulated. */
struct km_platform {
    uint64_t (*boottime_us)(
        struct km_platform *platform); /* this machine's monotonic clock that counts suspension */
    uint64_t (*utc_ms)(struct km_platform *platform);
    uint64_t (*random)(struct km_platform *platform);
    /* Calls `cb` every `interval_ms` on the loop thread until stopped (interval 0). */
    void (*set_timer)(struct km_platform *platform, unsigned interval_ms, void (*cb)(void *arg),
                      void *arg);
    /* Has `cb` called soon on the loop thread, from any thread (uv_async). Calls may be merged. */
    void (*wake)(struct km_platform *platform);
    void (*set_wake)(struct km_platform *platform, void (*cb)(void *arg), void *arg);
};

struct km_replica_conf {
    uint64_t id;
    const char *self_address;    /* see km_member_pack */
    unsigned election_ms;        /* default 300; the same on all servers, checked at connect */
    unsigned heartbeat_ms;       /* default 30 */
    unsigned snapshot_threshold; /* entries between two snapshots at least; default 8192; more with
                                    many objects */
    unsigned snapshot_trailing;  /* entries; default 8192 */
    unsigned
        erase_period_ms; /* obsolete records leave the disk after one to two periods; 0: no limit */
    bool skip_boot_wait; /* the first start after a bootstrap: no vote was ever given */
    const struct km_member
        *peers; /* a server that joins: whom to let in until it finds itself in a configuration */
    size_t n_peers;
    const Kml__Quota
        *quota; /* borrowed; put into clients' commands while this server leads. NULL: no limits */
};

/* A member as libraft's address string carries it: "name;zone;client host:port;peer host:port". */
struct km_member {
    uint64_t id;
    char name[65], zone[65], address[256], peer_address[256];
    int role; /* RAFT_VOTER, RAFT_STANDBY, RAFT_SPARE */
    bool is_leader, is_up;
    uint64_t applied;
    uint32_t feature_level; /* highest that it knows; 0: it has not told this server */
    char down_reason[KM_LINK_REASON_MAX]; /* why it is not up, as far as this server knows */
    uint8_t tls_key[KM_TLS_KEY_LEN];      /* of the certificate that it uses; zero if unknown */
};
/* Errors: KM_ERR_ARG when a name or an address is not valid. `ret` has room for
 * KM_MEMBER_PACKED_MAX bytes. */
#define KM_MEMBER_PACKED_MAX 700
enum km_err km_member_pack(const struct km_member *member, char *ret) KM_CHECKED;
enum km_err km_member_unpack(const char *packed, struct km_member *ret) KM_CHECKED;

/* Loads the disk and starts. The replica borrows world, disk, link and store until
 * km_replica_stop's callback. `on_fatal` is called (any thread) when the server must stop: unknown
 * command, removed from the cluster. Errors: KM_ERR_CORRUPT, KM_ERR_NOMEM with `error`. */
enum km_err km_replica_start(const struct km_replica_conf *conf, struct km_platform *platform,
                             struct km_disk *disk, struct km_link *link, struct km_store *store,
                             void (*on_fatal)(void *arg, const char *reason), void *arg,
                             struct km_replica **ret, struct km_error *error) KM_CHECKED;

/* Hands leadership over first if this server leads and others are up (bounded by two election
 * timeouts), fails what waits with KM_ERR_CLOSED, closes the disk, then calls `cb`, after which the
 * replica is gone. */
void km_replica_stop(struct km_replica *replica, void (*cb)(void *arg), void *arg);

/* [any] True while this server knows that its store has everything that any server has answered
 * for: lease (leader) or grant (others) valid now and covered by the applied index. A few loads, no
 * lock. Check it again before a result leaves. */
bool km_replica_has_lease(const struct km_replica *replica);
/* [any] True if it was fresh within the last `grace_ms`: for tokens that may be used so long
 * without a quorum. */
bool km_replica_had_lease(const struct km_replica *replica, uint64_t grace_ms);
/* [any] True if this server is the leader with a barrier of its own term committed. */
bool km_replica_is_leader(const struct km_replica *replica);

/* [any] The time of day on which most members agree, in milliseconds since 1970 (UTC). Every
 * decision about expiry uses it instead of the local clock. It goes back if most clocks are set
 * back. */
uint64_t km_replica_time_ms(const struct km_replica *replica);
/* [any] NULL, or a static explanation if the local clock is too far from km_replica_time_ms. */
const char *km_replica_clock_fault(const struct km_replica *replica);

typedef void (*km_propose_cb)(void *arg, enum km_err err, uint64_t index,
                              const Kml__Result *result);

/* [any] Proposes `command` (packed kml.Command without time, which the leader fills; malloc'ed,
 * taken) here or, through the link, at the leader. `cb` runs on the loop thread once it is applied
 * *here*, and for commands that revoke (destroy, replace, PIN change, token init, key state) once
 * every older grant has been superseded or has run out. KM_ERR_NOT_LEADER/CLOSED/BUSY: surely not
 * proposed. KM_ERR_UNDECIDED: may still happen. KM_ERR_VERSION: of a higher feature level than the
 * cluster's (or, for FeatureLevel itself, not announced by every member): surely not proposed.
 * KM_ERR_TOO_LARGE (over KM_COMMAND_MAX), KM_ERR_ARG (km_store_check refuses it): surely not
 * proposed.
 */
void km_replica_propose(struct km_replica *replica, Kml__Command *command, km_propose_cb cb,
                        void *arg);

/* [worker] The same, waiting until `deadline_ms` from now (then KM_ERR_UNDECIDED). The result is
 * the caller's to free. */
enum km_err km_replica_change(struct km_replica *replica, Kml__Command *command,
                              unsigned deadline_ms, uint64_t *ret_index,
                              Kml__Result **ret) KM_CHECKED;

/* [worker] Waits until nothing that was revoked in `token` (NULL: in none with a grace) before this
 * call can be used anywhere. Needed when a revoking command is not proposed but answered from its
 * kept result (km_store_result): its first proposer may have fallen before the older grants ran
 * out. Errors: KM_ERR_TIMEOUT, KM_ERR_UNDECIDED, KM_ERR_NOT_LEADER, KM_ERR_BUSY, KM_ERR_CLOSED: not
 * known. */
enum km_err km_replica_await_revocations(struct km_replica *replica, const uint8_t token[KM_ID_LEN],
                                         unsigned deadline_ms) KM_CHECKED;

/* [any] Asks the leader for its commit index (batched with others that ask) and calls `cb` on the
 * loop thread once that much is applied here: what the store says then is at least as new as the
 * moment of this call. cb's result is NULL. */
void km_replica_read(struct km_replica *replica, km_propose_cb cb, void *arg);
/* [worker] The same, waiting. Errors: KM_ERR_NOT_LEADER, KM_ERR_TIMEOUT, KM_ERR_CLOSED. */
enum km_err km_replica_sync(struct km_replica *replica, unsigned deadline_ms) KM_CHECKED;
/* [any] The same for those who trust no clock: the leader has a majority confirm that it still
 * leads, in a round that begins after this call. */
void km_replica_confirm(struct km_replica *replica, km_propose_cb cb, void *arg);
/* [worker] The same, waiting. */
enum km_err km_replica_sync_strict(struct km_replica *replica, unsigned deadline_ms) KM_CHECKED;

/* [worker] Members. add: joins as spare, catches up as standby, becomes a voter unless member->role
 * is RAFT_STANDBY. assign: makes a member a voter (RAFT_VOTER) or a standby (RAFT_STANDBY); a
 * leader hands over first, as when it is removed. Forwarded to the leader when this is not it. Only
 * after the leader's own barrier. Errors: KM_ERR_EXISTS, KM_ERR_NOT_FOUND, KM_ERR_NOT_LEADER,
 * KM_ERR_BUSY (another change is under way), KM_ERR_DENIED (the only voter), KM_ERR_TIMEOUT. */
enum km_err km_replica_add(struct km_replica *replica, const struct km_member *member,
                           unsigned deadline_ms) KM_CHECKED;
enum km_err km_replica_assign(struct km_replica *replica, uint64_t id, int role,
                              unsigned deadline_ms) KM_CHECKED;
enum km_err km_replica_remove(struct km_replica *replica, uint64_t id,
                              unsigned deadline_ms) KM_CHECKED;

/* [any] True if this server has lost the majority: it knows no leader, and of the voters it reaches
 * too few. `ret` gets the names of those it does not reach, "b, c", and whether a lost one was just
 * a moment ago does not matter: it looks at what is so now. */
bool km_replica_lacks_majority(struct km_replica *replica, char *ret, size_t len);

/* [any] What this server knows. `ret_members` has room for `max`. */
struct km_replica_status {
    uint64_t term, commit_index, applied, leader;
    bool has_lease;
    size_t n_members;
};
void km_replica_status(struct km_replica *replica, struct km_replica_status *ret,
                       struct km_member *ret_members, size_t max);
/* [any] A number that changes with the committed members, the revocation notices and the history.
 */
uint64_t km_replica_members_version(const struct km_replica *replica);
/* [any] The first 8 bytes of the history id, little endian; 0 if it is not known yet. Lock-free. */
uint64_t km_replica_history_tag(const struct km_replica *replica);
/* [any] A copy of the cluster-wide record, from `allocator`, or NULL without memory. Unlike the
 * store's, it has the history and the server records on disk even before the log is applied. */
Kml__ClusterState *km_replica_cluster(struct km_replica *replica, ProtobufCAllocator *allocator);
/* [any] True if `identity` has this server's key, or the name of a member and the key that it uses
 * now. */
bool km_replica_is_member_certificate(struct km_replica *replica,
                                      const struct km_identity *identity);

/* [loop] True if the replica has stopped because `keymoot recover` on another member replaced its
 * history. */
bool km_replica_is_superseded(const struct km_replica *replica);

#endif
