/* SPDX-License-Identifier: Apache-2.0
 *
 * The server's background jobs. jobs.c has the table of them.
 */
#ifndef KM_JOBS_JOBS_H
#define KM_JOBS_JOBS_H

#include "server/jobs/environment.h"

struct km_jobs;

/* Starts all jobs. `env` is copied. Errors, after which no job is running: KM_ERR_NOMEM. */
enum km_err km_jobs_start(const struct km_job_env *env, struct km_jobs **ret) KM_CHECKED;

/* Starts a round of km_job_check_restart now. Does not block. */
void km_jobs_check_restart(struct km_jobs *jobs);

/* Stops the jobs and frees them. Blocks, and needs the replica's event loop to keep running. Call
 * km_service_interrupt first, so that no job keeps waiting for an HSM. NULL is allowed. */
void km_jobs_stop(struct km_jobs *jobs);

#endif
