/* SPDX-License-Identifier: Apache-2.0
 *
 * The background jobs and their state. Each km_job_ function is the `run` function of a struct
 * km_job, and takes the structure that is declared before it. That starts zeroed, except for `env`.
 */
#pragma once

#include "server/jobs/jobs.h"
#include "server/service/call/statistics.h"
#include "server/service/state/alert_queue.h"
#include "server/service/state/state_private.h"
#include "server/store/store_alerts.h"

/* --- housekeeping.c --- */

/* Every field other than `env` is used by one job only. */
struct km_housekeeping {
    const struct km_job_env *env;

    /* km_job_wipe_keys: */
    bool has_replayed_log;

    /* km_job_advance_time; times are from km_now_ms: */
    uint64_t last_index;
    int64_t last_index_ms; /* when the log last grew; 0: not observed yet */
    int64_t next_expiry_ms;

    /* km_job_remove_old_log: */
    bool has_removed_old_log;

    /* km_job_check_restart; other threads may set the flags: */
    atomic_bool is_restart_check_due; /* false only in a first round that nobody has asked for */
    atomic_bool is_stopping;
};

/* Wipes the keys of objects that have left the store from the back ends. */
unsigned km_job_wipe_keys(void *housekeeping);

/* Checks that the back end works, and takes the server out of service while it does not. */
unsigned km_job_probe_backend(void *housekeeping);

/* On the leader, advances the cluster's time while the log is idle, so that client sessions and
 * copies of session keys expire. Also proposes the ticks that continue the store's deferred work.
 * On every server, continues the count of the keys that the last backup lacks. */
unsigned km_job_advance_time(void *housekeeping);

/* Records newly seen certificates for `keymoot identity list`. */
unsigned km_job_record_sightings(void *housekeeping);

/* Records which keys were used, for `keymoot key show`. */
unsigned km_job_record_uses(void *housekeeping);

/* Finds the certificates of keys that expire, for the warnings and the metrics. */
unsigned km_job_survey_certificates(void *housekeeping);

/* Finds out whether this server would work after a restart, for the log and the warnings. */
unsigned km_job_check_restart(void *housekeeping);

/* Removes the Raft log that a recovery replaced, once this server is in service. */
unsigned km_job_remove_old_log(void *housekeeping);

/* Frees the copies of abandoned backups, which may hold keys that were destroyed since. */
unsigned km_job_expire_backups(void *housekeeping);

/* --- issuer_fetch.c --- */

struct km_issuer_fetch {
    const struct km_job_env *env;
    struct km_running_fetch *running; /* a list */
    struct json_t *saved; /* the file's key sets by km_key_source.id; NULL: not read yet */
    bool must_save;
};

/* Fetches the keys of the policy's issuers that have a `keys_url`. */
unsigned km_job_fetch_issuer_keys(void *issuer_fetch);

/* Ends the job's fetches and frees its state, after the job has stopped. */
void km_issuer_fetch_fini(struct km_issuer_fetch *job);

/* --- join.c --- */

struct km_own_join {
    const struct km_job_env *env;
    size_t next_member;
    unsigned pause_ms;
};

/* Finishes a `keymoot cluster join` that ended before this server had its role. */
unsigned km_job_finish_join(void *own_join);

/* --- alert_commit.c --- */

struct km_alert_commit {
    const struct km_job_env *env;
    struct km_alert_report reports[KM_ALERT_REPORTS_MAX]; /* of the current round */
};

/* Writes new alerts to the server's log and its audit log, and commits the queued reports. */
unsigned km_job_commit_alerts(void *alert_commit);

/* --- audit_upkeep.c --- */

/* A member that has been asked to keep copies. */
struct km_copy_holder {
    uint64_t id;
    char address[256];
    struct km_client *client; /* NULL: the entry is unused */
    int64_t failing_since_ms; /* 0: the last round succeeded */
    bool has_warned;

    /* It was current at this head and log index. While neither changes, it is asked less often. */
    uint64_t head;
    uint64_t applied;
    int64_t recheck_ms;
};

struct km_audit_upkeep {
    const struct km_job_env *env;
    bool is_compared; /* used only by km_job_maintain_audit */

    /* Used only by km_job_commit_audit_head: */
    struct km_copy_holder holders[KM_REPLICA_MEMBERS_MAX];
};

/* Copies this server's new audit records to other members, and commits its audit head to the
 * replicated log. The audit head is the sequence number and hash of the newest record. */
unsigned km_job_commit_audit_head(void *upkeep);

/* Compares the audit log with the committed head, and applies the policy's retention and quota. */
unsigned km_job_maintain_audit(void *upkeep);

/* --- destruction.c --- */

/* On the leader, erases keys and secrets at the end of their waiting period
 * (docs/reference/keys.md). Takes a struct km_job_env. */
unsigned km_job_finish_destructions(void *env);

/* Likewise for the objects in the trash. */
unsigned km_job_empty_trash(void *env);

/* --- key_rotation.c --- */

/* Times are cluster times. */
struct km_key_rotation {
    const struct km_job_env *env;
    atomic_bool is_stopping; /* ends the current round early; any thread may set it */

    /* A pass visits all objects, in as many rounds as it needs. */
    bool is_in_pass;
    uint64_t pass_ms;               /* when the latest pass began; 0: none has on this leader */
    uint64_t policy_version;        /* at that time */
    bool must_retry;                /* a rotation in that pass failed for a temporary reason */
    struct km_noncompliance counts; /* of that pass */

    /* Where the pass continues: */
    uint64_t slot;
    bool has_last_id;
    uint8_t last_id[KM_ID_LEN];
};

/* On the leader, rotates keys and generated secrets on the schedule of their class
 * (docs/reference/rotation.md). */
unsigned km_job_rotate_keys(void *arg);

/* --- keyset_rotation.c --- */

struct km_keyset_rotation {
    const struct km_job_env *env;
    atomic_bool is_stopping;          /* another thread sets it to end a long rewrap */
    struct km_keyset_report report;   /* as last published */
    char problem[KM_ERROR_CAUSE_MAX]; /* as last logged */
};

/* On a server with an HSM, adds key sets to the log, rewraps records under the current set, and
 * reports mismatches. A round may take minutes. It depends only on the store and the HSMs, so it
 * can be interrupted at any time. */
unsigned km_job_rotate_keysets(void *rotation);

/* --- master_key_rotation.c --- */

/* Times are from km_now_ms. */
struct km_master_key_rotation {
    const struct km_job_env *env;
    int64_t next_read_ms; /* 0: the key files were never read */
    struct km_error logged_fault;
    bool had_replaced_key;
    bool was_only_in_memory;
    int64_t next_count_ms; /* when a follower next checks whether resealing makes progress */
    uint64_t last_count;
    bool has_taken_over;
    struct km_walk_position position; /* where the next slice of resealing begins */
};

/* Chooses the master key of a new cluster, reports a wrong key, and reseals the records after a
 * rotation. */
unsigned km_job_rotate_master_key(void *rotation);

/* --- leader_zone.c --- */

/* Times are those of km_now_ms. */
struct km_leader_zone {
    const struct km_job_env *env;
    int64_t ready_since_ms; /* since when this server could have taken over; 0 if it cannot */
    int64_t requested_ms;   /* when it last asked to */
    unsigned n_requests;    /* recent requests; each doubles the wait for the next */
};

/* Moves leadership to the zone that `keymoot cluster set --leader-zone` has named. */
unsigned km_job_follow_leader_zone(void *state);

/* --- voter_promotion.c --- */

struct km_last_seen {
    uint64_t id;
    uint64_t up_ms; /* km_now_ms when the member was last up, or first observed */
};

struct km_voter_promotion {
    const struct km_job_env *env;
    struct km_last_seen seen[KM_REPLICA_MEMBERS_MAX]; /* cleared unless this server is leader */
};

/* Maintains the configured number of voters, by replacing voters that are down with standbys. A
 * round changes at most one role. */
unsigned km_job_promote_voters(void *promotion);
