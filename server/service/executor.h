/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs the requests that do not finish on an I/O thread. It limits the threads, queue entries and
 * memory that each identity occupies (docs/limits.md).
 */
#ifndef KM_SERVICE_EXECUTOR_H
#define KM_SERVICE_EXECUTOR_H

#include "server/service/thread_pool.h"

#include "common/wire/wire.pb-c.h"

enum km_pool_kind {
    KM_POOL_COMPUTE,  /* computes for milliseconds and never blocks */
    KM_POOL_HSM,      /* blocks in one call to the HSM */
    KM_POOL_BLOCKING, /* mostly waits: for the log, other servers or a lock */
    KM_POOL_KEYGEN,   /* may wait too, and may occupy a core or an HSM session for seconds */
    KM_N_POOLS,
};

struct km_executor;

/* A request to run, embedded in the caller's structure. */
struct km_work {
    struct km_task task;          /* the executor's */
    struct km_executor *executor; /* the executor's */

    enum km_pool_kind pool;
    const struct km_identity *identity; /* borrowed until `run` is called */
    size_t bytes;                       /* memory that the request holds while it waits */
    void (*run)(struct km_work
                    *work); /* may free the work, or submit it again as the same or a later pool */
};

/* Starts a thread pool for each pool of work. All applications together get `threads[pool]` threads
 * (at least 1) and `queue_max` waiting or running jobs; administrators and servers have fixed
 * reserves in addition. Errors: KM_ERR_NOMEM. */
enum km_err km_executor_new(const unsigned threads[KM_N_POOLS], unsigned queue_max,
                            struct km_executor **ret) KM_CHECKED;

/* Waits until all jobs have run, and frees the executor. NULL is allowed. */
void km_executor_free(struct km_executor *executor);

/* The pool of work for a request that has to wait: KM_POOL_BLOCKING or KM_POOL_KEYGEN. */
enum km_pool_kind km_executor_blocking_pool(const Kmw__Request *request);

/* Queues `work` and returns NULL. Otherwise returns a static reason that names the limit, and the
 * work does not run. Any thread. */
const char *km_executor_submit(struct km_executor *executor, struct km_work *work) KM_CHECKED;

#endif
