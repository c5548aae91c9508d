/* SPDX-License-Identifier: Apache-2.0
 *
 * The scheduler of background jobs. Each round of a test job blocks until the test releases it.
 */
#include "tests/unit/unit.h"

#include "server/jobs/scheduler.h"

#include <semaphore.h>
#include <time.h>

#define TIMEOUT_S 60
#define HOUR_MS (3600 * 1000)

struct test_job {
    sem_t started;
    sem_t may_finish;
    unsigned delay_ms;
};

static unsigned run_round(void *arg)
{
    struct test_job *job = arg;

    sem_post(&job->started);
    sem_wait(&job->may_finish);
    return job->delay_ms;
}

static struct km_job init_job(struct test_job *job, unsigned delay_ms)
{
    sem_init(&job->started, 0, 0);
    sem_init(&job->may_finish, 0, 0);
    job->delay_ms = delay_ms;
    return (struct km_job){run_round, job};
}

static void await_round(struct test_job *job)
{
    struct timespec deadline = {.tv_sec = time(NULL) + TIMEOUT_S};

    assert_int_equal(sem_timedwait(&job->started, &deadline), 0);
}

static void a_blocked_job_does_not_delay_another(void **state)
{
    struct test_job blocked;
    struct test_job periodic;
    const struct km_job jobs[] = {init_job(&blocked, HOUR_MS), init_job(&periodic, 1)};
    struct km_scheduler *scheduler = NULL;

    (void)state;
    assert_int_equal(km_scheduler_start(jobs, 2, &scheduler), KM_OK);
    await_round(&blocked);

    await_round(&periodic);
    for (int i = 0; i < 3; i++) {
        sem_post(&periodic.may_finish);
        await_round(&periodic);
    }

    periodic.delay_ms = HOUR_MS;
    sem_post(&periodic.may_finish);
    sem_post(&blocked.may_finish);
    km_scheduler_stop(scheduler);
}

static void a_wake_up_during_a_round_starts_one_more(void **state)
{
    struct test_job job;
    const struct km_job jobs[] = {init_job(&job, HOUR_MS)};
    struct km_scheduler *scheduler = NULL;

    (void)state;
    assert_int_equal(km_scheduler_start(jobs, 1, &scheduler), KM_OK);
    await_round(&job);

    km_scheduler_wake(scheduler, 0);
    km_scheduler_wake(scheduler, 0);
    sem_post(&job.may_finish);
    await_round(&job);

    sem_post(&job.may_finish);
    km_scheduler_stop(scheduler);
    assert_int_equal(sem_trywait(&job.started), -1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_blocked_job_does_not_delay_another),
        cmocka_unit_test(a_wake_up_during_a_round_starts_one_more),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
