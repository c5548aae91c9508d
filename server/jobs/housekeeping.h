/* SPDX-License-Identifier: Apache-2.0
 *
 * Short periodic jobs. Each function is the `run` function of a struct km_job and takes a struct
 * km_housekeeping.
 */
#ifndef KM_JOBS_HOUSEKEEPING_H
#define KM_JOBS_HOUSEKEEPING_H

#include "server/jobs/environment.h"

/* Zeroed at first, except for `env`. Every other field is used by one job only. */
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

#endif
