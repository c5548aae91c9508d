/* SPDX-License-Identifier: Apache-2.0
 *
 * The simulator: 1, 3, 5 or 7 servers and their standbys in one process, with the real codec,
 * raft_io, peer messages, leases, replica and store, on a simulated disk, network and clock, from
 * one seed. What happens is a queue of events in simulated time; nothing else makes time pass, so
 * the same seed gives the same run.
 *
 * One run is one process (sim.c forks): a crashed server's memory is simply left behind.
 */
#ifndef KM_TESTS_SIM_H
#define KM_TESTS_SIM_H

#include "server/disk/disk_writer.h"
#include "server/raft/replica_private.h"

#include <stdbool.h>
#include <stdint.h>

#define MS 1000u
#define NODES_MAX 12
#define KEYS_MAX 4096
#define CLIENTS 5
#define GAPS_MAX 32

/* Rules left out on purpose, to show that the checks notice (plants.def). */
struct mutant {
    const char *name, *property;
    const char *scenario; /* that leads to it; NULL: any weather does */
    enum km_mutant replica, lease, io;
    bool forget_vote;  /* a crash forgets the vote of the current term */
    bool late_vote;    /* a vote is durable a moment after it was given */
    bool torn_install; /* a crash can take the log and leave the old snapshot */
    bool no_boot_wait;
    bool no_sync;                /* the disk answers before it has written */
    bool no_recheck;             /* a use is not checked again before its answer leaves */
    bool no_lease_wait_on_retry; /* a revocation's retry is answered from its kept result at once */
    /* of the real storage layer */
    bool no_full_sync; /* SQLite does not sync its log with each commit */
    bool no_lower;     /* the mark is not lowered before entries go */
    bool no_watermark; /* a start does not ask the mark how far the log went */
    bool no_crc;       /* rows are believed */
};

struct node;

/* One life of a server. */
struct incarnation {
    struct node *node;
    bool is_over;
    struct km_platform platform;
    struct km_disk disk;
    struct km_disk_writer writer; /* with folders */
    struct disk_op *local_put;    /* its own snapshot that is being written */
    bool has_ended;               /* by itself, in the middle of a write */
    struct km_link link;
    struct km_store *store;
    struct km_replica *replica;
    void (*timer_cb)(void *arg);
    void *timer_arg;
    unsigned timer_ms, timer_generation;
    void (*wake_cb)(void *arg);
    void *wake_arg;
    bool is_wake_pending;
    const struct km_link_events *events;
    void *events_arg;
    uint64_t linked[NODES_MAX];
    size_t n_linked;
    struct km_peer_watermark heard[NODES_MAX]; /* what each server had on its disk when it sent its
                                         newest raft message */
    uint64_t scrubbed; /* entries up to this index had left its disk at the last scrub */
    uint64_t read_us;  /* when its snapshot was last read, by its own clock */
    bool is_stopping;
    bool is_fatal;
};

struct disk_entry {
    raft_term term;
    enum raft_entry_type type;
    size_t len;
    uint8_t *data;
};

/* What waits for the disk. */
struct disk_op {
    struct disk_op *next;
    enum { OP_APPEND, OP_TRUNCATE, OP_PUT, OP_VOTE } kind;
    struct incarnation *incarnation;
    raft_index index; /* OP_VOTE: the term */
    const struct raft_entry *entries;
    unsigned n;
    const struct raft_snapshot *snapshot;
    unsigned trailing; /* 0: installed */
    km_disk_cb cb;
    km_disk_snapshot_cb get_cb;
    void *arg;
    bool is_early;   /* planted: answered before it is written */
    bool is_written; /* the folder has it, with others of its transaction */
};

struct node {
    uint64_t id;
    bool is_used, is_leaving, is_removed;
    bool has_stale_disk; /* its disk is an old copy, and another server remembers what it had */
    char address[128];
    struct incarnation *incarnation; /* NULL: down */
    unsigned n_incarnations;
    uint64_t paused_until;
    /* clock: local = base + rate * time */
    uint64_t clock_base;
    int64_t clock_ppm;
    int64_t utc_skew_ms;
    /* disk: what is durable */
    raft_term term;
    raft_id vote;
    uint64_t voted_us;
    raft_index start;
    struct disk_entry *entries;
    size_t n_entries, cap_entries;
    struct raft_snapshot snapshot; /* bufs[0] in snapshot_buf; index 0: none */
    struct raft_buffer snapshot_buf;
    struct km_peer_watermark peer_watermarks[KM_PEER_WATERMARKS_MAX];
    size_t n_peer_watermarks;
    struct disk_op *ops, **ops_tail;
    struct disk_op *interrupted; /* the transaction that a crash interrupted: all or nothing of it
                                 is in the folder */
    bool is_flipped;             /* a bit of its folder has been */
    bool is_refused;             /* and it noticed */
    uint64_t disk_free_at, disk_slow_until, disk_full_until;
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
    bool has_real_storage; /* under the model of disk.c lies the real storage layer, on a simulated
                         file system */
    bool is_traced, is_healed;
    bool is_changing;       /* a change of members is under way */
    bool are_writes_paused; /* clients change nothing */
    bool is_strict;         /* clocks are wild, and every use and read is confirmed by a majority */
    uint64_t grace_ms;      /* the token's: used for so long without a majority */
    bool is_reading;        /* they read more than they use */
    unsigned election_ms, heartbeat_ms, threshold, trailing;
    unsigned erase_period_ms; /* 0: no forced compaction */
    uint64_t obsolete_index;  /* what every server must have erased at the end */
    /* what was seen */
    uint64_t uses, changes, reads, redirects, elections, crashes, installs, flips, refusals;
    const struct node
        *failed_leader; /* the leader that was; NULL: another one commits changes again */
    uint64_t leader_failed_us;
    unsigned n_gaps;
    uint32_t gaps_us[GAPS_MAX]; /* from then to the next change that was committed */
};
extern struct sim sim;

/* env.c: randomness, time, trace */
uint64_t rnd(void);
uint64_t rnd_below(uint64_t n);
bool chance(double p);
uint64_t rnd_between(uint64_t low, uint64_t high);
void mix(uint64_t value);
void mix_bytes(const void *data, size_t len);
void trace(const char *format, ...) __attribute__((format(printf, 1, 2)));
void show_trace(void);
void fail(const char *format, ...) __attribute__((format(printf, 1, 2), noreturn));
/* Calls fn(arg) at `at`; with a life, only while that lasts, and not while its node is paused. */
void at(uint64_t at_us, struct incarnation *incarnation, void (*fn)(void *arg), void *arg);
bool run_next(void);
uint64_t local_us(const struct node *node);

/* disk.c */
extern const struct km_disk_ops sim_disk_ops;
void disk_bootstrap(struct node *node, const struct raft_configuration *configuration);
void disk_crash(struct node *node, struct incarnation *incarnation, bool is_power_out);
void disk_copy(const struct node *node, struct node *ret);
void disk_restore_copy(struct node *node, const struct node *copy);

/* folder.c: the real storage layer */
void directory_create(const struct node *node);
void directory_bootstrap(const struct node *node, const struct raft_configuration *configuration);
/* Opens it and reads it back, as a start does. */
enum km_err directory_load(struct incarnation *incarnation, struct km_disk_state *ret,
                           struct km_error *error);
/* The first operation after `op`'s transaction. */
struct disk_op *directory_next_transaction(struct disk_op *op);
/* Writes the transaction that begins with `op`. */
void directory_write(void *op);
struct raft_snapshot *directory_read_snapshot(struct incarnation *incarnation);
/* NULL: what was read back is what the model has; else the first thing that differs. */
const char *directory_difference(const struct node *node, const struct km_disk_state *state);

/* files.c: the simulated file system under it */
#define FILES_ROOT "/sim/"
void files_start(void);
/* Runs a part of a server's process. False: it ended in it, by itself (km_disk_stop_process) or,
 * unless n_writes is 0, before its n-th write or sync. */
bool process_run(void (*fn)(void *arg), void *arg, unsigned n_writes);
void files_cut_power(const struct node *node);
void files_flip(const struct node *node);

/* net.c */
extern const struct km_link_ops sim_link_ops;
void net_cut(unsigned from, unsigned to, bool is_cut);
void net_reset(unsigned a, unsigned b);
void net_heal(void);

/* server.c */
struct node *node_by_id(uint64_t id);
void server_boot(struct node *node, bool is_first);
void server_crash(struct node *node, bool is_reboot);
void server_stop(struct node *node);
void server_pause(struct node *node, uint64_t us);
/* Its process stopped by itself in the middle of an event. */
void server_ended(struct incarnation *incarnation);
struct node *leader_node(void);
struct node *node_new(void);
void cluster_make(unsigned n_voters, unsigned n_standbys);

/* client.c */
void clients_start(void);
bool clients_are_idle(void);
void clients_check(struct node *node);
void clients_stop(void);
void clients_cut(const struct node *node);

/* check.c */
void check_node(struct node *node);
/* An entry becomes durable: equal index and term, equal entry, on all servers and for ever. */
void check_entry(const struct node *node, raft_index index, const struct raft_entry *entry);
void check_leases(void);
void check_end(void);

/* fault.c */
void faults_start(void);
void faults_heal(void);
void faults_decommission(void *arg);
/* A server does not start with its folder any more. */
void faults_on_refusal(struct node *node);

/* scene.c */
/* A vote was given; the writing of an installed snapshot begins. */
void scenario_on_vote(struct node *node);
void scenario_on_install(struct node *node);
void scenario_on_truncate(struct node *node);
/* Sets the stage for a scene; false if there is none of that name. */
bool scenario_prepare(const char *name, unsigned *n_nodes);
/* Scenes take turns: the name of this seed's. */
const char *scenario_of_seed(uint64_t seed);

#endif
