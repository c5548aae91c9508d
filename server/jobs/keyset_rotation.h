/* SPDX-License-Identifier: Apache-2.0
 *
 * The background job of a server with an HSM: it adds key sets to the log, rewraps records under
 * the current set, and reports mismatches. Each round follows from the store and the HSMs alone, so
 * the job can be interrupted at any time.
 */
#ifndef KM_JOBS_KEYSET_ROTATION_H
#define KM_JOBS_KEYSET_ROTATION_H

#include "server/jobs/environment.h"
#include "server/service/state/keyset_status.h"

#include <stdatomic.h>

/* Zeroed at first, except for `env`. */
struct km_keyset_rotation {
    const struct km_job_env *env;
    atomic_bool is_stopping;           /* another thread sets it to end a long rewrap */
    struct km_keyset_report report;    /* as last published */
    char problem[KM_ERROR_REASON_MAX]; /* as last logged */
};

/* The job's `run` function; takes a struct km_keyset_rotation. A round may take minutes. */
unsigned km_job_rotate_keysets(void *rotation);

#endif
