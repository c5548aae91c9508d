/* SPDX-License-Identifier: Apache-2.0
 *
 * Moves leadership to the zone that `keymoot cluster set --leader-zone` has named.
 */
#ifndef KM_JOBS_LEADER_ZONE_H
#define KM_JOBS_LEADER_ZONE_H

#include "server/jobs/environment.h"

/* Zeroed at first, except for `env`. Times are those of km_now_ms. */
struct km_leader_zone {
    const struct km_job_env *env;
    int64_t ready_since_ms; /* since when this server could have taken over; 0 if it cannot */
    int64_t requested_ms;   /* when it last asked to */
    unsigned n_requests;    /* recent requests; each doubles the wait for the next */
};

/* The job's `run` function; takes a struct km_leader_zone. */
unsigned km_job_follow_leader_zone(void *state);

#endif
