/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs periodic background jobs. The jobs share threads, but one that blocks for minutes does
 * not hold up any other. Client requests do not run here; see service/executor.h.
 */
#pragma once

#include "common/util/error.h"

#include <stddef.h>

/* A delay of this length or more is shortened to end at a multiple of it, so that jobs wake the
 * server together. */
#define KM_JOB_SLOT_MS 250

struct km_scheduler;

struct km_job {
    /* Does one round of work and returns the milliseconds until the next round. May block.
     * The rounds of a job never overlap, but may run on different threads. */
    unsigned (*run)(void *arg);
    void *arg;
};

/* Starts the `n_jobs` jobs, which are copied. The first round of each begins at once. Errors, after
 * which no job is running: KM_ERR_NOMEM. */
enum km_err km_scheduler_start(const struct km_job *jobs, size_t n_jobs,
                               struct km_scheduler **ret) KM_CHECKED;

/* Starts the next round of jobs[index] now, or as soon as its current round ends. Does not block.
 * Any thread. */
void km_scheduler_wake(struct km_scheduler *scheduler, size_t index);

/* Waits for the rounds in progress to end, and frees the scheduler. NULL is allowed. */
void km_scheduler_stop(struct km_scheduler *scheduler);
