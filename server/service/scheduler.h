/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs the requests that do not finish on an I/O thread. It limits the threads, queue entries and
 * memory that each identity occupies (docs/limits.md).
 */
#ifndef KM_SERVICE_SCHEDULER_H
#define KM_SERVICE_SCHEDULER_H

#include "server/service/thread_pool.h"

#include "common/wire/wire.pb-c.h"

enum km_job_kind {
    KM_JOB_COMPUTE,  /* computes for milliseconds and never blocks */
    KM_JOB_HSM,      /* blocks in one call to the HSM */
    KM_JOB_BLOCKING, /* mostly waits: for the log, other servers or a lock */
    KM_JOB_KEYGEN,   /* may wait too, and may occupy a core or an HSM session for seconds */
    KM_JOB_KINDS,
};

struct km_scheduler;

/* A request to run, embedded in the caller's structure. */
struct km_job {
    struct km_task task;            /* the scheduler's */
    struct km_scheduler *scheduler; /* the scheduler's */

    enum km_job_kind kind;
    const struct km_identity *identity; /* borrowed until `run` is called */
    size_t bytes;                       /* memory that the request holds while it waits */
    void (*run)(
        struct km_job *job); /* may free the job, or submit it again as the same or a later kind */
};

/* Starts a thread pool for each kind of job. All applications together get `threads[kind]` threads
 * (at least 1) and `queue_max` waiting or running jobs; administrators and servers have fixed
 * reserves in addition. Errors: KM_ERR_NOMEM. */
enum km_err km_scheduler_new(const unsigned threads[KM_JOB_KINDS], unsigned queue_max,
                             struct km_scheduler **ret) KM_CHECKED;

/* Waits until all jobs have run, and frees the scheduler. NULL is allowed. */
void km_scheduler_free(struct km_scheduler *scheduler);

/* The kind of job for a request that has to wait: KM_JOB_BLOCKING or KM_JOB_KEYGEN. */
enum km_job_kind km_job_kind_of_waiting(const Kmw__Request *request);

/* Queues `job` and returns NULL. Otherwise returns a static reason that names the limit, and the
 * job does not run. Any thread. */
const char *km_scheduler_submit(struct km_scheduler *scheduler, struct km_job *job) KM_CHECKED;

#endif
