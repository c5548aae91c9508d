/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs the periodic jobs. When a job is due, the timer thread submits a task to a thread pool. That
 * task runs all due jobs in turn, so an idle server needs one thread for them. If a job is still
 * waiting a moment later, another one is slow, and the timer thread submits the task again.
 *
 * The lock is never held during a round, and a wake-up that arrives during one is not lost.
 */
#define _GNU_SOURCE /* pthread_cond_clockwait */
#include "server/jobs/scheduler.h"

#include "common/util/clock.h"
#include "server/util/thread.h"
#include "server/util/thread_pool.h"

#include <assert.h>
#include <stdlib.h>
#include <sys/param.h>

#define RECHECK_MS 10 /* how long a slow job can delay another */

struct entry {
    struct km_job job;
    int64_t due_ms;
    bool is_running;
};

struct km_scheduler {
    struct km_task task; /* must be first */
    struct km_thread_pool *pool;
    pthread_t timer;

    pthread_mutex_t lock; /* protects all below */
    pthread_cond_t wake;
    int64_t wake_ms; /* when the timer thread wakes by itself */
    bool is_task_queued;
    bool is_stopping;
    size_t n_entries;
    struct entry entries[];
};

/* Returns the waiting job that is due first, or NULL if all are running. Requires the lock. */
static struct entry *next_entry(struct km_scheduler *scheduler)
{
    struct entry *next = NULL;

    for (size_t i = 0; i < scheduler->n_entries; i++) {
        struct entry *entry = &scheduler->entries[i];

        if (!entry->is_running && (!next || entry->due_ms < next->due_ms))
            next = entry;
    }

    return next;
}

/* Makes a job due after `delay_ms` at the latest. Requires the lock. */
static void schedule(struct km_scheduler *scheduler, struct entry *entry, unsigned delay_ms)
{
    int64_t due_ms = km_now_ms() + delay_ms;

    if (delay_ms >= KM_JOB_SLOT_MS)
        due_ms -= due_ms % KM_JOB_SLOT_MS;

    entry->due_ms = MIN(entry->due_ms, due_ms);
    if (entry->due_ms < scheduler->wake_ms)
        pthread_cond_signal(&scheduler->wake);
}

static void run_due_jobs(struct km_task *task)
{
    struct km_scheduler *scheduler = (struct km_scheduler *)task;
    struct entry *entry;

    pthread_mutex_lock(&scheduler->lock);
    scheduler->is_task_queued = false;

    while (!scheduler->is_stopping && (entry = next_entry(scheduler)) &&
           entry->due_ms <= km_now_ms()) {
        entry->is_running = true;
        entry->due_ms = INT64_MAX;
        pthread_mutex_unlock(&scheduler->lock);

        unsigned delay_ms = entry->job.run(entry->job.arg);

        pthread_mutex_lock(&scheduler->lock);
        entry->is_running = false;
        schedule(scheduler, entry, delay_ms);
    }

    pthread_mutex_unlock(&scheduler->lock);
}

static void *run_timer(void *arg)
{
    static const struct km_identity owner = {.role = KM_ROLE_SERVER};
    struct km_scheduler *scheduler = arg;

    pthread_mutex_lock(&scheduler->lock);
    while (!scheduler->is_stopping) {
        const struct entry *next = next_entry(scheduler);
        int64_t now_ms = km_now_ms();
        int64_t wait_ms = next ? next->due_ms - now_ms : KM_JOB_SLOT_MS;

        if (wait_ms <= 0) {
            wait_ms = RECHECK_MS;
            if (!scheduler->is_task_queued)
                scheduler->is_task_queued =
                    km_thread_pool_submit(scheduler->pool, &owner, &scheduler->task) == KM_OK;
        }

        struct timespec until = km_clock_after(CLOCK_MONOTONIC, (uint64_t)wait_ms);
        scheduler->wake_ms = now_ms + wait_ms;
        pthread_cond_clockwait(&scheduler->wake, &scheduler->lock, CLOCK_MONOTONIC, &until);
    }

    pthread_mutex_unlock(&scheduler->lock);
    return NULL;
}

static void scheduler_free(struct km_scheduler *scheduler)
{
    km_thread_pool_free(scheduler->pool);
    pthread_cond_destroy(&scheduler->wake);
    pthread_mutex_destroy(&scheduler->lock);
    free(scheduler);
}

enum km_err km_scheduler_start(const struct km_job *jobs, size_t n_jobs, struct km_scheduler **ret)
{
    struct km_scheduler *scheduler = calloc(1, sizeof(*scheduler) + n_jobs * sizeof(struct entry));
    if (!scheduler)
        return KM_ERR_NOMEM;

    pthread_mutex_init(&scheduler->lock, NULL);
    pthread_cond_init(&scheduler->wake, NULL);
    scheduler->task.run = run_due_jobs;
    scheduler->n_entries = n_jobs;
    for (size_t i = 0; i < n_jobs; i++)
        scheduler->entries[i].job = jobs[i];

    /* One identity gets half of a class's threads, and all jobs may block at once. */
    if (km_thread_pool_new("km-job", 1, 2 * (unsigned)n_jobs, &scheduler->pool) != KM_OK ||
        !km_thread_start(&scheduler->timer, NULL, "km-job-timer", run_timer, scheduler)) {
        scheduler_free(scheduler);
        return KM_ERR_NOMEM;
    }

    *ret = scheduler;
    return KM_OK;
}

void km_scheduler_wake(struct km_scheduler *scheduler, size_t index)
{
    assert(index < scheduler->n_entries);

    pthread_mutex_lock(&scheduler->lock);
    schedule(scheduler, &scheduler->entries[index], 0 /* delay_ms */);
    pthread_mutex_unlock(&scheduler->lock);
}

void km_scheduler_stop(struct km_scheduler *scheduler)
{
    if (!scheduler)
        return;

    pthread_mutex_lock(&scheduler->lock);
    scheduler->is_stopping = true;
    pthread_cond_signal(&scheduler->wake);
    pthread_mutex_unlock(&scheduler->lock);

    pthread_join(scheduler->timer, NULL);
    scheduler_free(scheduler);
}
