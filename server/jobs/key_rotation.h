/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that rotates keys and generated secrets on the schedule of their class
 * (docs/reference/rotation.md).
 */
#ifndef KM_JOBS_KEY_ROTATION_H
#define KM_JOBS_KEY_ROTATION_H

#include "server/jobs/environment.h"
#include "server/service/call/statistics.h"

#include <stdatomic.h>

/* The job's state. Zero it and set `env`. Times are cluster times. */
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

/* Runs one round; see struct km_job. `arg` is a struct km_key_rotation. Does nothing except on the
 * leader. */
unsigned km_job_rotate_keys(void *arg);

#endif
