/* SPDX-License-Identifier: Apache-2.0
 *
 * The simulator runs a cluster of 1, 3, 5 or 7 voters and their standbys in one process. It uses
 * the real replica, store and libraft, on a simulated disk, network and clock. A queue of events
 * drives simulated time, and all randomness comes from one seed, so each seed always produces
 * the same run.
 *
 * The simulator is single-threaded. Each run is a separate process, so the memory of a crashed
 * server is simply leaked.
 */
#pragma once

#include "server/disk/disk_writer.h"
#include "server/raft/replica_private.h"

#include <stdbool.h>
#include <stdint.h>

#define MS 1000u
#define NODES_MAX 12
#define KEYS_MAX 4096
#define CLIENTS 5
#define GAPS_MAX 32
#define START_UTC_MS 1700000000000u

/* A deliberate bug that the checks must detect (mutants.def). */
struct mutant {
    const char *name, *property;
    const char *scenario; /* the scenario that exposes it; NULL for random faults */
    enum km_mutant replica;
    enum km_mutant lease;
    enum km_mutant io;
    bool forget_vote;  /* a crash loses the vote of the current term */
    bool late_vote;    /* a vote becomes durable shortly after it is cast */
    bool torn_install; /* a crash can delete the log but keep the old snapshot */
    bool no_boot_wait;
    bool no_sync;    /* the disk acknowledges before it has written */
    bool no_recheck; /* a key use is not rechecked before its reply */

    bool no_lookup_lease;     /* a server answers lookups without a lease */
    bool no_lookup_index;     /* a lookup does not wait for the client's own changes */
    bool unconfirmed_absence; /* a lookup that finds nothing does not ask the leader */

    /* A retried revocation is answered from its stored result without waiting for leases. */
    bool no_lease_wait_on_retry;
    /* These apply to the real storage layer. */
    bool no_full_sync; /* SQLite does not sync each commit */
    bool no_lower;     /* the watermark is not lowered before a truncation */
    bool no_watermark; /* startup ignores the watermark's last entry */
    bool no_crc;       /* checksums are not verified */
};

struct node;

/* One run of a server's process, from its start to its crash or shutdown. */
struct incarnation {
    struct node *node;
    bool is_over;
    struct km_platform platform;
    struct km_disk disk;
    struct km_disk_writer writer; /* used if sim.has_real_storage is set */
    struct disk_op *local_put;    /* the local snapshot that is being written */
    bool has_ended;               /* the process ended in the middle of a write */
    struct km_link link;
    struct km_store *store;
    struct km_replica *replica;
    void (*timer_cb)(void *arg);
    void *timer_arg;
    unsigned timer_ms;
    unsigned timer_generation;
    void (*wake_cb)(void *arg);
    void *wake_arg;
    bool is_wake_pending;
    const struct km_link_events *events;
    void *events_arg;
    uint64_t linked[NODES_MAX];
    size_t n_linked;

    /* Each server's watermark when it sent the last Raft message that this server received. */
    struct km_peer_watermark heard[NODES_MAX];
    uint64_t scrubbed; /* the last entry that the latest scrub erased */
    uint64_t read_us;  /* when its snapshot was last read, by its own clock */
    bool is_stopping;
    bool is_fatal;
};

struct disk_entry {
    raft_term term;
    unsigned short type;
    size_t len;
    uint8_t *data;
};

/* A pending disk operation. */
struct disk_op {
    struct disk_op *next;
    enum { OP_APPEND, OP_TRUNCATE, OP_PUT, OP_VOTE } kind;
    struct incarnation *incarnation;
    raft_index index; /* for OP_VOTE, the term */
    const struct raft_entry *entries;
    unsigned n;
    const struct raft_snapshot *snapshot;
    unsigned trailing; /* 0 for a snapshot from the leader */
    km_disk_cb cb;
    km_disk_snapshot_cb get_cb;
    void *arg;
    bool is_early;   /* acknowledged before it is written (a mutant) */
    bool is_written; /* the real storage layer has committed its transaction */
};

struct node {
    uint64_t id;
    bool is_used;
    bool is_leaving;
    bool is_removed;

    /* Its disk is an old copy, and another server has seen a newer watermark. */
    bool has_stale_disk;
    bool has_lost_writes; /* to such a copy; a message in flight may still make its disk stale */
    char address[128];
    struct incarnation *incarnation; /* NULL while the server is down */
    unsigned n_incarnations;
    uint64_t paused_until;
    /* Its clock: local time = base + rate * simulated time. */
    uint64_t clock_base;
    int64_t clock_ppm;
    int64_t utc_skew_ms;

    /* The simulated time that its clocks have missed, and the end of the latest such period. */
    uint64_t lost_us;
    uint64_t frozen_until;
    /* Its durable state. */
    raft_term term;
    raft_id vote;
    uint64_t voted_us;
    raft_index start;
    struct disk_entry *entries;
    size_t n_entries;
    size_t cap_entries;
    struct raft_snapshot snapshot; /* index 0 if there is none; the data is in snapshot_buf */
    struct raft_buffer snapshot_buf;
    struct km_peer_watermark peer_watermarks[KM_PEER_WATERMARKS_MAX];
    size_t n_peer_watermarks;
    struct disk_op *ops;
    struct disk_op **ops_tail;

    /* The transaction that a crash interrupted. The real storage has either all of it or none. */
    struct disk_op *interrupted;
    bool is_flipped; /* a bit in its files has been flipped */
    bool is_refused; /* the server has detected that damage */
    uint64_t disk_free_at;
    uint64_t disk_slow_until;
    uint64_t disk_full_until;
    uint64_t checked_index;
    bool was_candidate;
    raft_index checked_commit;
};

struct sim {
    uint64_t seed, rng, now, sequence, hash, end_us;
    uint64_t n_events;
    unsigned n_nodes;
    struct node nodes[NODES_MAX];
    bool cut[NODES_MAX][NODES_MAX];
    double loss;
    uint64_t delay_max_us;
    struct mutant mutant;
    const char *scenario;

    /* Run the real storage layer on a simulated file system, alongside the model in disk.c. */
    bool has_real_storage;
    bool is_traced;
    bool is_healed;
    bool is_changing;       /* a membership change is in progress */
    bool are_writes_paused; /* clients only use keys and read */

    /* Clocks drift heavily, and a majority confirms every key use and read. */
    bool is_strict;
    bool is_calm;         /* there is one client, and nothing is lost or late */
    bool has_frozen;      /* clocks stand still at times; the times of day are otherwise right */
    bool is_reading;      /* clients read more often than they use keys */
    unsigned election_ms; /* at the start; see change_timers */
    unsigned threshold;
    unsigned trailing;
    unsigned erase_period_ms; /* 0 disables forced compaction */
    uint64_t obsolete_index;  /* every server must have erased this entry at the end */
    /* Statistics. */
    uint64_t uses;
    uint64_t changes;
    uint64_t reads;
    uint64_t redirects;
    uint64_t elections;
    uint64_t crashes;
    uint64_t installs;
    uint64_t flips;
    uint64_t refusals;

    /* The leader that a scenario took down. NULL once another leader commits a change. */
    const struct node *failed_leader;
    uint64_t leader_failed_us;
    unsigned n_gaps;
    uint32_t gaps_us[GAPS_MAX]; /* the time from each such failure to the next commit */
};
extern struct sim sim;

/* --- env.c: randomness, time and the trace --- */

/* Random numbers from the run's seed. rnd_below excludes `n`; rnd_between includes both bounds;
 * chance returns true with probability `p`. */
uint64_t rnd(void);
uint64_t rnd_below(uint64_t n);
bool chance(double p);
uint64_t rnd_between(uint64_t low, uint64_t high);

/* Add data to the hash that detects nondeterminism. */
void mix(uint64_t value);
void mix_bytes(const void *data, size_t len);

/* Record a line in the trace if tracing is enabled, and print the recorded lines. */
void trace(const char *format, ...) __attribute__((format(printf, 1, 2)));
void show_trace(void);

/* Prints the trace and the message, and ends the run as failed. */
void fail(const char *format, ...) __attribute__((format(printf, 1, 2), noreturn));

/* Schedules fn(arg) at `at_us`. An event that belongs to an incarnation is dropped if that has
 * ended, and delayed while its node is paused. */
void at(uint64_t at_us, struct incarnation *incarnation, void (*fn)(void *arg), void *arg);

/* Runs the next event and the checks. Returns false at the end of the run. */
bool run_next(void);

/* Returns the time on the node's own clock. */
uint64_t local_us(const struct node *node);

/* --- disk.c: the disk model --- */
extern const struct km_disk_ops sim_disk_ops;

/* Writes term 1 and the first configuration. */
void disk_bootstrap(struct node *node, const struct raft_configuration *configuration);

/* Makes a random prefix of the pending writes durable and discards the others. */
void disk_crash(struct node *node, struct incarnation *incarnation, bool is_power_out);

/* Copy a node's durable state, and later replace the state with that copy. */
void disk_copy(const struct node *node, struct node *ret);
void disk_restore_copy(struct node *node, const struct node *copy);

/* --- directory.c: the real storage layer --- */

/* Provision the node's data directory, and write its first configuration. */
void directory_create(const struct node *node);
void directory_bootstrap(const struct node *node, const struct raft_configuration *configuration);

/* Opens and loads the data directory, as a starting server does. */
enum km_err directory_load(struct incarnation *incarnation, struct km_disk_state *ret,
                           struct km_error *error);

/* Returns the first operation after the transaction that starts with `op`. */
struct disk_op *directory_next_transaction(struct disk_op *op);

/* Writes the transaction that starts with `op`, a struct disk_op. */
void directory_write(void *op);

/* Reads the latest snapshot. The caller frees it. */
struct raft_snapshot *directory_read_snapshot(struct incarnation *incarnation);

/* Returns the name of the first item in `state` that differs from the model, or NULL. */
const char *directory_difference(const struct node *node, const struct km_disk_state *state);

/* --- files.c: the simulated file system --- */
#define FILES_ROOT "/sim/"

/* Makes the simulated file system SQLite's default VFS. */
void files_start(void);

/* Runs fn(arg) as part of a server's process. Returns false if the process ended during the
 * call: by km_disk_stop_process, or by being killed before its `n_writes`-th write or sync (0:
 * never). */
bool process_run(void (*fn)(void *arg), void *arg, unsigned n_writes);

/* Keeps, tears or discards each unsynced write of the node. */
void files_cut_power(const struct node *node);

/* Flips a random bit in one of the node's files. */
void files_flip(const struct node *node);

/* --- net.c: the network --- */
extern const struct km_link_ops sim_link_ops;

/* Blocks or unblocks messages in one direction. Nodes are given by their index. */
void net_cut(unsigned from, unsigned to, bool is_cut);

/* Resets the connections between two nodes. */
void net_reset(unsigned a, unsigned b);

/* Ends all partitions, message loss and long delays. */
void net_heal(void);

/* --- server.c: server processes --- */

/* Returns the node with this server id, or NULL. */
struct node *node_by_id(uint64_t id);

/* Starts a server. Its first start skips the boot wait. */
void server_boot(struct node *node, bool is_first);

/* Kills a server. `is_reboot` also cuts the power and resets its clock. */
void server_crash(struct node *node, bool is_reboot);

/* Shuts a server down gracefully. */
void server_stop(struct node *node);

/* Suspends a server's process for `us` microseconds. */
void server_pause(struct node *node, uint64_t us);

/* Pauses a server's machine for `us` microseconds, during which its clocks stand still. */
void server_freeze(struct node *node, uint64_t us);

/* Handles a process that terminated itself during an event. */
void server_ended(struct incarnation *incarnation);

/* Returns the running leader with the highest term, or NULL. */
struct node *leader_node(void);

/* Adds a node with an empty disk. Returns NULL if there are NODES_MAX already. */
struct node *node_new(void);

/* Creates, bootstraps and starts the initial servers. */
void cluster_make(unsigned n_voters, unsigned n_standbys);

/* --- client.c: the workload --- */

/* Schedules the clients' first operations. */
void clients_start(void);

/* Returns true if no operation is outstanding. */
bool clients_are_idle(void);

/* Checks that the node's store contains the acknowledged changes. */
void clients_check(struct node *node);

/* Lets the clients finish their operations, without starting new ones. */
void clients_stop(void);

/* Resets the clients' connections to a killed server, so that they retry. */
void clients_cut(const struct node *node);

/* --- check.c: invariants --- */

/* Checks a node after each of its events. */
void check_node(struct node *node);

/* Checks an entry that becomes durable: entries with equal index and term must be identical on
 * all servers, at all times. */
void check_entry(const struct node *node, raft_index index, const struct raft_entry *entry);

/* Checks that no lease is valid while a later term has a leader. */
void check_leases(void);

/* Checks that the cluster has converged at the end of the run. */
void check_end(void);

/* --- fault.c: random faults --- */

/* Starts injecting random faults, unless a scenario is selected. */
void faults_start(void);

/* Ends all faults and restarts the servers that are down. */
void faults_heal(void);

/* Shuts down every server that is not in the leader's configuration. */
void faults_decommission(void *arg);

/* Removes a server that refused to start with its damaged data directory. */
void faults_on_refusal(struct node *node);

/* --- scenario.c: scripted faults --- */
/* Called when a node casts a vote, starts to install a snapshot, or truncates its log. */
void scenario_on_vote(struct node *node);
void scenario_on_install(struct node *node);
void scenario_on_truncate(struct node *node);

/* Configures the run for a scenario and sets its cluster size. Returns false if `name` is
 * unknown. */
bool scenario_prepare(const char *name, unsigned *n_nodes);

/* Returns the scenario that `--scenario all` uses for `seed`. */
const char *scenario_of_seed(uint64_t seed);

/* --- libraft_internals.c --- */

/* Returns true once raft_close has been called. */
bool is_raft_closing(const struct raft *raft);

/* Calls `visit` for each request that waits for its entry to be applied. `command` is NULL unless
 * the request came from raft_apply. */
void each_pending_request(const struct raft *raft,
                          void (*visit)(void *arg, raft_index index,
                                        const struct raft_apply *command),
                          void *arg);
