/* SPDX-License-Identifier: Apache-2.0
 *
 * Each job's thread alternates between running a round and sleeping. The lock is never held during
 * a round, and a wake-up that arrives during one is not lost.
 */
#define _GNU_SOURCE /* pthread_cond_clockwait */
#include "server/jobs/scheduler.h"

#include "common/util/clock.h"
#include "server/util/thread.h"

#include <assert.h>
#include <stdlib.h>

struct runner {
    struct km_scheduler *scheduler;
    struct km_job job;
    pthread_t thread;
    pthread_cond_t wake;
    bool is_woken;
};

struct km_scheduler {
    pthread_mutex_t lock; /* protects is_stopping and each is_woken */
    bool is_stopping;
    size_t n_runners;
    struct runner runners[];
};

/* Sleeps until the next round is due. Returns false if the scheduler is stopping. */
static bool await_next_round(struct runner *runner, unsigned delay_ms)
{
    struct km_scheduler *scheduler = runner->scheduler;
    struct timespec due = km_clock_after(CLOCK_MONOTONIC, delay_ms);
    int rc = 0;

    pthread_mutex_lock(&scheduler->lock);
    while (!scheduler->is_stopping && !runner->is_woken && rc == 0)
        rc = pthread_cond_clockwait(&runner->wake, &scheduler->lock, CLOCK_MONOTONIC, &due);

    runner->is_woken = false;
    bool is_running = !scheduler->is_stopping;
    pthread_mutex_unlock(&scheduler->lock);

    return is_running;
}

static void *thread_main(void *arg)
{
    struct runner *runner = arg;
    unsigned delay_ms;

    do {
        delay_ms = runner->job.run(runner->job.arg);
    } while (await_next_round(runner, delay_ms));

    return NULL;
}

enum km_err km_scheduler_start(const struct km_job *jobs, size_t n_jobs, struct km_scheduler **ret)
{
    struct km_scheduler *scheduler = calloc(1, sizeof(*scheduler) + n_jobs * sizeof(struct runner));
    if (!scheduler)
        return KM_ERR_NOMEM;

    pthread_mutex_init(&scheduler->lock, NULL);

    for (size_t i = 0; i < n_jobs; i++) {
        struct runner *runner = &scheduler->runners[i];

        runner->scheduler = scheduler;
        runner->job = jobs[i];
        pthread_cond_init(&runner->wake, NULL);

        if (!km_thread_start(&runner->thread, NULL, jobs[i].thread_name, thread_main, runner)) {
            pthread_cond_destroy(&runner->wake);
            km_scheduler_stop(scheduler);
            return KM_ERR_NOMEM;
        }
        scheduler->n_runners++;
    }

    *ret = scheduler;
    return KM_OK;
}

void km_scheduler_wake(struct km_scheduler *scheduler, size_t index)
{
    assert(index < scheduler->n_runners);

    pthread_mutex_lock(&scheduler->lock);
    scheduler->runners[index].is_woken = true;
    pthread_cond_signal(&scheduler->runners[index].wake);
    pthread_mutex_unlock(&scheduler->lock);
}

void km_scheduler_stop(struct km_scheduler *scheduler)
{
    if (!scheduler)
        return;

    pthread_mutex_lock(&scheduler->lock);
    scheduler->is_stopping = true;
    for (size_t i = 0; i < scheduler->n_runners; i++)
        pthread_cond_signal(&scheduler->runners[i].wake);
    pthread_mutex_unlock(&scheduler->lock);

    for (size_t i = 0; i < scheduler->n_runners; i++) {
        pthread_join(scheduler->runners[i].thread, NULL);
        pthread_cond_destroy(&scheduler->runners[i].wake);
    }

    pthread_mutex_destroy(&scheduler->lock);
    free(scheduler);
}
