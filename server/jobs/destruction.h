/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that erases keys and secrets at the end of their waiting period (docs/reference/keys.md).
 */
#ifndef KM_JOBS_DESTRUCTION_H
#define KM_JOBS_DESTRUCTION_H

#include "server/jobs/environment.h"

/* The `run` function of a struct km_job. It takes a struct km_job_env, and acts only on the leader.
 */
unsigned km_job_finish_destructions(void *env);

#endif
