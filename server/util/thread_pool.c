/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs tasks on a fixed set of threads, without letting one identity occupy them all. Applications,
 * administrators and servers are separate classes, each with its own number of threads. An
 * identity's share is at most as many threads as are still free in its class, so about half.
 *
 * Each identity with waiting or running tasks has a queue. A free thread serves the identity that
 * has the fewest tasks running, and identities with equally many take turns. There are as many
 * threads as all classes together may use, so a task within its share always finds one. One lock
 * protects everything.
 */
#include "server/util/thread_pool.h"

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

struct km_thread_pool {
    pthread_mutex_t lock;
    pthread_cond_t has_work;
    TAILQ_HEAD(, queue) queues; /* the one that was served longest ago comes first */
    unsigned n_available[KM_SHARE_CLASSES];
    bool is_closing;
    unsigned n_threads;
    pthread_t threads[];
};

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

/* Runs the first task of `queue`. The caller holds the lock, which is released during the task. */
static void run_task(struct km_thread_pool *pool, struct queue *queue)
{
    struct km_task *task = STAILQ_FIRST(&queue->waiting);

    STAILQ_REMOVE_HEAD(&queue->waiting, link);
    queue->n_running++;
    pool->n_available[queue->class]--;

    /* The end of one task can bring several identities back within their shares. */
    bool has_more = next_queue(pool) != NULL;
    pthread_mutex_unlock(&pool->lock);
    if (has_more)
        pthread_cond_signal(&pool->has_work);

    task->run(task);

    pthread_mutex_lock(&pool->lock);
    pool->n_available[queue->class]++;
    queue->n_running--;

    TAILQ_REMOVE(&pool->queues, queue, link);
    if (queue->n_running == 0 && STAILQ_EMPTY(&queue->waiting))
        free(queue);
    else
        TAILQ_INSERT_TAIL(&pool->queues, queue, link);
}

static void *thread_main(void *arg)
{
    struct km_thread_pool *pool = arg;

    pthread_mutex_lock(&pool->lock);
    for (;;) {
        struct queue *queue = next_queue(pool);

        if (queue)
            run_task(pool, queue);
        else if (pool->is_closing)
            break; /* the threads that are still busy run the remaining tasks */
        else
            pthread_cond_wait(&pool->has_work, &pool->lock);
    }

    pthread_mutex_unlock(&pool->lock);
    return NULL;
}

enum km_err km_thread_pool_new(const char *name, unsigned threads, unsigned reserve,
                               struct km_thread_pool **ret)
{
    unsigned total = threads + (KM_SHARE_CLASSES - 1) * reserve;
    struct km_thread_pool *pool = calloc(1, sizeof(*pool) + total * sizeof(pool->threads[0]));
    pthread_attr_t attr;

    assert(threads > 0 && reserve > 0);
    if (!pool)
        return KM_ERR_NOMEM;

    pthread_mutex_init(&pool->lock, NULL);
    pthread_cond_init(&pool->has_work, NULL);
    TAILQ_INIT(&pool->queues);

    for (int i = 0; i < KM_SHARE_CLASSES; i++)
        pool->n_available[i] = i == KM_SHARE_APPLICATIONS ? threads : reserve;

    pthread_attr_init(&attr);
    pthread_attr_setstacksize(&attr, STACK_BYTES);

    while (pool->n_threads < total &&
           km_thread_start(&pool->threads[pool->n_threads], &attr, name, thread_main, pool))
        pool->n_threads++;
    pthread_attr_destroy(&attr);

    if (pool->n_threads < total) {
        km_thread_pool_free(pool);
        return KM_ERR_NOMEM;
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
    bool may_start = is_runnable(pool, queue);
    pthread_mutex_unlock(&pool->lock);

    if (may_start) /* after unlocking, because the woken thread needs the lock at once */
        pthread_cond_signal(&pool->has_work);
    return KM_OK;
}

void km_thread_pool_free(struct km_thread_pool *pool)
{
    if (!pool)
        return;

    pthread_mutex_lock(&pool->lock);
    pool->is_closing = true;
    pthread_cond_broadcast(&pool->has_work);
    pthread_mutex_unlock(&pool->lock);

    for (unsigned i = 0; i < pool->n_threads; i++)
        pthread_join(pool->threads[i], NULL);
    assert(TAILQ_EMPTY(&pool->queues));

    pthread_cond_destroy(&pool->has_work);
    pthread_mutex_destroy(&pool->lock);
    free(pool);
}
