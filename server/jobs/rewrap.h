/* SPDX-License-Identifier: Apache-2.0
 *
 * Replaces stored records with ones that hold the same secret under a newer master key or HSM key
 * set. The records are the only state, so a job can be interrupted and repeated at any time.
 */
#pragma once

#include "server/jobs/jobs.h"

enum km_rewrap_step {
    KM_REWRAP_REPLACE, /* propose the new record */
    KM_REWRAP_SKIP,    /* keep the old record and continue with the next one */
    KM_REWRAP_STOP,    /* keep the old record and end this run */
};

struct km_rewrap_job {
    const struct km_job_env *env;
    void *arg; /* passed to the callbacks */

    /* True if `record` has to be replaced. */
    bool (*is_pending)(void *arg, const Kml__Object *record);

    /* Makes the successor of `old` with `metadata`, whose version is already incremented, and
     * verifies that it works. Whatever the result, the caller frees the metadata and seal left
     * in `ret`. */
    enum km_rewrap_step (*rewrap)(void *arg, const Kml__Object *old, Kml__Metadata *metadata,
                                  Kml__Object *ret);

    struct km_audit_arg target; /* names the new key in each "key.rewrap" audit record */
    bool skips_lease_wait;      /* do not wait until no server can use the replaced records */
};

/* Visits each pending record from `position` on once, and returns how many were replaced. A record
 * that changed in the meantime, or that an error prevented from being replaced, stays pending.
 * Updates `position` as km_store_walk_from does. Blocks until every proposal is answered. */
uint64_t km_rewrap_run(const struct km_rewrap_job *job, struct km_walk_position *position);
