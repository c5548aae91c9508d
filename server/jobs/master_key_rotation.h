/* SPDX-License-Identifier: Apache-2.0
 *
 * Periodic work on the master key: choosing it in a new cluster, reporting a wrong one, and
 * resealing the records after a rotation.
 */
#ifndef KM_JOBS_MASTER_KEY_ROTATION_H
#define KM_JOBS_MASTER_KEY_ROTATION_H

#include "server/jobs/environment.h"

/* Zeroed at first, except for `env`. Times are from km_now_ms. */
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

/* The job's `run` function; takes a struct km_master_key_rotation. */
unsigned km_job_rotate_master_key(void *rotation);

#endif
