/* SPDX-License-Identifier: Apache-2.0
 *
 * Maintains the number of voters that the cluster is configured to have, by replacing voters that
 * are down with standbys.
 */
#ifndef KM_JOBS_VOTER_PROMOTION_H
#define KM_JOBS_VOTER_PROMOTION_H

#include "server/jobs/environment.h"

struct km_last_seen {
    uint64_t id;
    uint64_t up_ms; /* km_now_ms when the member was last up, or first observed */
};

/* Zeroed at first, except for `env`. */
struct km_voter_promotion {
    const struct km_job_env *env;
    struct km_last_seen seen[KM_REPLICA_MEMBERS_MAX]; /* cleared unless this server is leader */
};

/* The job's `run` function; takes a struct km_voter_promotion. Changes at most one role. */
unsigned km_job_promote_voters(void *promotion);

#endif
