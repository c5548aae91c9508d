/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs tasks on a bounded set of threads, without letting one identity occupy them all.
 * Applications, administrators and servers are separate classes, each with its own number of
 * threads. An identity's share is at most as many threads as are still free in its class, so about
 * half.
 *
 * Each identity with waiting or running tasks has a queue. A free thread serves the identity that
 * has the fewest tasks running, and identities with equally many take turns. There are as many
 * workers as all classes together may use, so a task within its share always finds one.
 *
 * A worker has a thread only while it is needed. Idle workers form a stack, so that a light load
 * reuses the same few threads and the others time out. One lock protects everything.
 */
#define _GNU_SOURCE /* pthread_cond_clockwait */
#include "server/util/thread_pool.h"

#include "common/util/clock.h"
#include "common/util/log_limiter.h"
#include "common/util/secret.h"
#include "server/util/fair_share.h"
#include "server/util/thread.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

#define STACK_BYTES (512u * 1024)

struct queue {
    TAILQ_ENTRY(queue) link;
    STAILQ_HEAD(, km_task) waiting;
    unsigned n_running;
    enum km_share_class class;
    char uri[KM_IDENTITY_MAX];
};

struct worker {
    SLIST_ENTRY(worker) link;
    struct km_thread_pool *pool;
    enum { UNUSED, ACTIVE, SLEEPING, EXITED } state;
    pthread_t thread; /* must be joined unless the worker is UNUSED */
    pthread_cond_t wake;
};

struct km_thread_pool {
    const char *name;
    pthread_mutex_t lock;
    TAILQ_HEAD(, queue) queues; /* the one that was served longest ago comes first */
    unsigned n_available[KM_SHARE_CLASSES];
    bool is_closing;
    SLIST_HEAD(, worker) idle; /* all that are not ACTIVE */
    unsigned n_active;
    unsigned n_running; /* active workers that are in a task; the others are about to take one */
    unsigned n_workers;
    struct worker workers[];
};

static void *thread_main(void *arg);

static bool is_runnable(const struct km_thread_pool *pool, const struct queue *queue)
{
    return !STAILQ_EMPTY(&queue->waiting) &&
           km_fair_share_allows(queue->n_running, 1, pool->n_available[queue->class]);
}

/* The queue to serve next, or NULL if no task may start now. */
static struct queue *next_queue(const struct km_thread_pool *pool)
{
    struct queue *best = NULL;

    for (struct queue *queue = TAILQ_FIRST(&pool->queues); queue; queue = TAILQ_NEXT(queue, link))
        if (is_runnable(pool, queue) && (!best || queue->n_running < best->n_running))
            best = queue;
    return best;
}

static bool start_thread(struct worker *worker)
{
    pthread_attr_t attr;

    if (worker->state == EXITED)
        pthread_join(worker->thread, NULL);
    worker->state = UNUSED;

    pthread_attr_init(&attr);
    pthread_attr_setstacksize(&attr, STACK_BYTES);
    bool is_started =
        km_thread_start(&worker->thread, &attr, worker->pool->name, thread_main, worker);
    pthread_attr_destroy(&attr);

    if (!is_started)
        KM_LOG_LIMITED(KM_LOG_ERROR,
                       "cannot start a %s thread; check the limits of memory and processes",
                       worker->pool->name);
    return is_started;
}

/* Returns one more active worker, or NULL. The caller holds the lock, and signals the worker after
 * releasing it, because the woken thread needs the lock at once. */
static struct worker *activate_worker(struct km_thread_pool *pool)
{
    struct worker *worker = SLIST_FIRST(&pool->idle);

    if (!worker || pool->is_closing || (worker->state != SLEEPING && !start_thread(worker)))
        return NULL;

    SLIST_REMOVE_HEAD(&pool->idle, link);
    worker->state = ACTIVE;
    pool->n_active++;
    return worker;
}

/* Runs the first task of `queue`. The caller holds the lock, which is released during the task. */
static void run_task(struct km_thread_pool *pool, struct queue *queue)
{
    struct km_task *task = STAILQ_FIRST(&queue->waiting);

    STAILQ_REMOVE_HEAD(&queue->waiting, link);
    queue->n_running++;
    pool->n_running++;
    pool->n_available[queue->class]--;

    /* The end of one task can bring several identities back within their shares. */
    struct worker *next = NULL;
    if (pool->n_running == pool->n_active && next_queue(pool))
        next = activate_worker(pool);

    pthread_mutex_unlock(&pool->lock);
    if (next)
        pthread_cond_signal(&next->wake);

    task->run(task);
    km_wipe_registers();

    pthread_mutex_lock(&pool->lock);
    pool->n_available[queue->class]++;
    pool->n_running--;
    queue->n_running--;

    TAILQ_REMOVE(&pool->queues, queue, link);
    if (queue->n_running == 0 && STAILQ_EMPTY(&queue->waiting))
        free(queue);
    else
        TAILQ_INSERT_TAIL(&pool->queues, queue, link);
}

/* Sleeps until the worker is active again, or its thread must end. Requires the lock. */
static void await_work(struct km_thread_pool *pool, struct worker *worker)
{
    struct timespec end = km_clock_after(CLOCK_MONOTONIC, KM_THREAD_IDLE_MS);
    int rc = 0;

    worker->state = SLEEPING;
    pool->n_active--;
    SLIST_INSERT_HEAD(&pool->idle, worker, link);

    /* While the pool closes, the threads that are still busy run the remaining tasks. */
    while (worker->state == SLEEPING && !pool->is_closing && rc == 0)
        rc = pthread_cond_clockwait(&worker->wake, &pool->lock, CLOCK_MONOTONIC, &end);

    if (worker->state == SLEEPING)
        worker->state = EXITED;
}

static void *thread_main(void *arg)
{
    struct worker *worker = arg;
    struct km_thread_pool *pool = worker->pool;

    pthread_mutex_lock(&pool->lock);
    while (worker->state == ACTIVE) {
        struct queue *queue = next_queue(pool);

        if (queue)
            run_task(pool, queue);
        else
            await_work(pool, worker);
    }

    pthread_mutex_unlock(&pool->lock);
    return NULL;
}

enum km_err km_thread_pool_new(const char *name, unsigned threads, unsigned reserve,
                               struct km_thread_pool **ret)
{
    unsigned total = threads + (KM_SHARE_CLASSES - 1) * reserve;
    struct km_thread_pool *pool = calloc(1, sizeof(*pool) + total * sizeof(pool->workers[0]));

    assert(threads > 0 && reserve > 0);
    if (!pool)
        return KM_ERR_NOMEM;

    pthread_mutex_init(&pool->lock, NULL);
    pool->name = name;
    TAILQ_INIT(&pool->queues);

    for (int i = 0; i < KM_SHARE_CLASSES; i++)
        pool->n_available[i] = i == KM_SHARE_APPLICATIONS ? threads : reserve;

    while (pool->n_workers < total) {
        struct worker *worker = &pool->workers[pool->n_workers++];

        worker->pool = pool;
        pthread_cond_init(&worker->wake, NULL);
        SLIST_INSERT_HEAD(&pool->idle, worker, link);
    }

    *ret = pool;
    return KM_OK;
}

/* Finds or creates the queue of `identity`; NULL when out of memory. */
static struct queue *queue_of(struct km_thread_pool *pool, const struct km_identity *identity)
{
    struct queue *queue;

    for (queue = TAILQ_FIRST(&pool->queues); queue; queue = TAILQ_NEXT(queue, link))
        if (strcmp(queue->uri, identity->uri) == 0)
            return queue;

    queue = calloc(1, sizeof(*queue));
    if (!queue)
        return NULL;

    STAILQ_INIT(&queue->waiting);
    queue->class = km_share_class_of(identity);
    strcpy(queue->uri, identity->uri);
    TAILQ_INSERT_TAIL(&pool->queues, queue, link);
    return queue;
}

enum km_err km_thread_pool_submit(struct km_thread_pool *pool, const struct km_identity *identity,
                                  struct km_task *task)
{
    pthread_mutex_lock(&pool->lock);
    struct queue *queue = pool->is_closing ? NULL : queue_of(pool, identity);
    if (!queue) {
        enum km_err err = pool->is_closing ? KM_ERR_CLOSED : KM_ERR_NOMEM;
        pthread_mutex_unlock(&pool->lock);
        return err;
    }

    STAILQ_INSERT_TAIL(&queue->waiting, task, link);
    struct worker *worker = is_runnable(pool, queue) ? activate_worker(pool) : NULL;

    /* If no thread can start, the task waits for a busy one. Without any, it is the only task. */
    if (pool->n_active == 0) {
        assert(STAILQ_FIRST(&queue->waiting) == task);
        TAILQ_REMOVE(&pool->queues, queue, link);
        free(queue);
        pthread_mutex_unlock(&pool->lock);
        return KM_ERR_NOMEM;
    }

    pthread_mutex_unlock(&pool->lock);
    if (worker)
        pthread_cond_signal(&worker->wake);
    return KM_OK;
}

void km_thread_pool_free(struct km_thread_pool *pool)
{
    if (!pool)
        return;

    pthread_mutex_lock(&pool->lock);
    pool->is_closing = true;
    for (unsigned i = 0; i < pool->n_workers; i++) {
        if (pool->workers[i].state == UNUSED)
            continue;

        pthread_cond_signal(&pool->workers[i].wake);
        pthread_mutex_unlock(&pool->lock);
        pthread_join(pool->workers[i].thread, NULL);
        pthread_mutex_lock(&pool->lock);
    }

    pthread_mutex_unlock(&pool->lock);
    assert(TAILQ_EMPTY(&pool->queues));

    for (unsigned i = 0; i < pool->n_workers; i++)
        pthread_cond_destroy(&pool->workers[i].wake);
    pthread_mutex_destroy(&pool->lock);
    free(pool);
}
