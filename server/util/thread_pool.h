/* SPDX-License-Identifier: Apache-2.0
 *
 * A thread pool that divides its threads between identities by the rule in util/fair_share.h.
 * Tasks beyond an identity's share wait. Each identity's tasks start in the order of their
 * submission.
 */
#pragma once

#include "common/util/identity.h"

#include <sys/queue.h>

struct km_thread_pool;

/* A unit of work, embedded in the caller's structure. */
struct km_task {
    void (*run)(struct km_task *task); /* called once; may free the task or submit it again */
    STAILQ_ENTRY(km_task) link;        /* private to the pool */
};

/* Creates a pool of up to `threads` threads for applications and another `reserve` for each other
 * class of identities, at least 1 each. Threads start when tasks need them. `name` is borrowed and
 * has at most 15 characters. Errors: KM_ERR_NOMEM. */
enum km_err km_thread_pool_new(const char *name, unsigned threads, unsigned reserve,
                               struct km_thread_pool **ret) KM_CHECKED;

/* Queues `task` on behalf of `identity`, which is copied. The caller bounds the number of tasks.
 * Any thread. Errors, after which the task does not run: KM_ERR_CLOSED, KM_ERR_NOMEM (also if the
 * pool has no thread and cannot start one). */
enum km_err km_thread_pool_submit(struct km_thread_pool *pool, const struct km_identity *identity,
                                  struct km_task *task) KM_CHECKED;

/* Refuses new tasks, waits until all queued ones have run, and frees the pool. NULL is allowed. */
void km_thread_pool_free(struct km_thread_pool *pool);
