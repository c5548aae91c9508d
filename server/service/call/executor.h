/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs the requests that do not finish on a network thread. It limits the threads, queue entries
 * and memory that each identity occupies (docs/reference/limits.md). Background jobs do not run
 * here; see jobs/scheduler.h.
 */
#pragma once

#include "server/util/thread_pool.h"

#include "common/wire/wire.pb-c.h"

enum km_pool_kind {
    KM_POOL_COMPUTE,  /* computes for milliseconds; also other servers' HSM checks */
    KM_POOL_HSM,      /* blocks in one call to the HSM */
    KM_POOL_BLOCKING, /* mostly waits: for the log, other servers or a lock */
    KM_POOL_KEYGEN,   /* may block, and may occupy a core or an HSM session for seconds */
    KM_N_POOLS,
};

struct km_executor;

/* A request to run, embedded in the caller's structure. */
struct km_work {
    struct km_task task;          /* private to the executor */
    struct km_executor *executor; /* private to the executor */

    enum km_pool_kind pool;
    const struct km_identity *identity; /* borrowed until `run` is called */
    size_t bytes;                       /* memory that the request holds while it waits */

    /* May free the work, or submit it again to the same pool or a later one. */
    void (*run)(struct km_work *work);
};

/* Starts the thread pools. All applications together get `threads[pool]` threads (at least 1)
 * and `queue_max` waiting or running requests. Administrators and servers have fixed reserves in
 * addition. Errors: KM_ERR_NOMEM. */
enum km_err km_executor_new(const unsigned threads[KM_N_POOLS], unsigned queue_max,
                            struct km_executor **ret) KM_CHECKED;

/* Waits until all work has run, and frees the executor. NULL is allowed. */
void km_executor_free(struct km_executor *executor);

/* The pool for a request that has to block: KM_POOL_BLOCKING or KM_POOL_KEYGEN. */
enum km_pool_kind km_executor_blocking_pool(const Kmw__Request *request);

/* Queues `work`. Any thread. Errors, after which the work does not run: KM_ERR_BUSY (the reason
 * names the limit), KM_ERR_CLOSED, KM_ERR_NOMEM. */
enum km_err km_executor_submit(struct km_executor *executor, struct km_work *work,
                               struct km_error *error) KM_CHECKED;
