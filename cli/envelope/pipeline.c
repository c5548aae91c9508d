/* SPDX-License-Identifier: Apache-2.0
 *
 * The calling thread is the first worker. It starts the others when it finds that there is a second
 * chunk, so a small file needs no thread.
 */
#include "config.h"

#include "cli/envelope/pipeline.h"

#include "common/util/array.h"
#include "common/util/secret.h"
#include "common/util/try.h"

#include <assert.h>
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/param.h>
#include <unistd.h>

/* The cipher is an ordered stage and a third of the work, so more workers would only wait. */
#define WORKERS_MAX 6

struct pipeline {
    const struct pipeline_stage *stages;
    size_t n_stages;
    size_t chunk_size;
    void *arg;
    int failure_fd; /* becomes readable when `err` is set */

    pthread_t threads[WORKERS_MAX - 1];
    size_t n_threads;

    pthread_mutex_t lock;
    pthread_cond_t changed[PIPELINE_STAGES_MAX];
    uint64_t turns[PIPELINE_STAGES_MAX]; /* the chunk that each ordered stage gets next */
    uint64_t n_taken;                    /* chunks that workers have begun */
    uint64_t end;                        /* no chunk with this number or a higher one is needed */
    enum km_err err;
    struct km_error *error;
};

/* --- taking turns --- */

static uint64_t take_number(struct pipeline *pipeline)
{
    pthread_mutex_lock(&pipeline->lock);
    uint64_t number = pipeline->n_taken++;
    pthread_mutex_unlock(&pipeline->lock);

    return number;
}

/* Returns false if the chunk is no longer needed. */
static bool wait_for_turn(struct pipeline *pipeline, size_t stage, uint64_t number)
{
    pthread_mutex_lock(&pipeline->lock);
    while (number < pipeline->end && pipeline->turns[stage] != number)
        pthread_cond_wait(&pipeline->changed[stage], &pipeline->lock);
    bool is_needed = number < pipeline->end;
    pthread_mutex_unlock(&pipeline->lock);

    return is_needed;
}

static void pass_turn(struct pipeline *pipeline, size_t stage)
{
    pthread_mutex_lock(&pipeline->lock);
    pipeline->turns[stage]++;
    pthread_mutex_unlock(&pipeline->lock);

    pthread_cond_broadcast(&pipeline->changed[stage]);
}

static void end_after(struct pipeline *pipeline, uint64_t number)
{
    pthread_mutex_lock(&pipeline->lock);
    pipeline->end = MIN(pipeline->end, number + 1);
    pthread_mutex_unlock(&pipeline->lock);

    for (size_t i = 0; i < pipeline->n_stages; i++)
        pthread_cond_broadcast(&pipeline->changed[i]);
}

/* An earlier chunk may fail too, so a failure counts only once all of those are through. */
static void fail_in_turn(struct pipeline *pipeline, uint64_t number, enum km_err err,
                         const struct km_error *error)
{
    end_after(pipeline, number);
    if (!wait_for_turn(pipeline, pipeline->n_stages - 1, number))
        return;

    pipeline->err = err;
    if (pipeline->error)
        *pipeline->error = *error;
    eventfd_write(pipeline->failure_fd, 1);
}

ssize_t pipeline_read(const struct pipeline_chunk *chunk, int fd, void *data, size_t len)
{
    struct pollfd fds[] = {{.fd = fd, .events = POLLIN},
                           {.fd = chunk->pipeline->failure_fd, .events = POLLIN}};
    size_t done = 0;

    while (done < len) {
        int n_ready = poll(fds, KM_COUNT(fds), -1 /* no timeout */);

        if (n_ready > 0 && fds[1].revents != 0) {
            errno = ECANCELED;
            return -1;
        }

        ssize_t n = n_ready > 0 ? read(fd, (uint8_t *)data + done, len - done) : -1;
        if (n < 0 && errno != EINTR)
            return -1;
        if (n == 0)
            break;

        done += (size_t)MAX(n, 0);
    }

    return (ssize_t)done;
}

/* --- workers --- */

static void start_threads(struct pipeline *pipeline);

/* Returns false if the worker has nothing more to do. */
static bool process_next(struct pipeline *pipeline, struct pipeline_chunk *chunk)
{
    *chunk = (struct pipeline_chunk){.pipeline = pipeline, .number = take_number(pipeline)};

    for (size_t i = 0; i < pipeline->n_stages; i++) {
        const struct pipeline_stage *stage = &pipeline->stages[i];
        struct km_error error = {0};

        if (stage->is_ordered && !wait_for_turn(pipeline, i, chunk->number))
            return false;

        enum km_err err = stage->run(pipeline->arg, chunk, &error);
        if (err) {
            fail_in_turn(pipeline, chunk->number, err, &error);
            return false;
        }

        if (i == 0 && chunk->is_last)
            end_after(pipeline, chunk->number);
        else if (i == 0 && chunk->number == 0)
            start_threads(pipeline);

        if (stage->is_ordered)
            pass_turn(pipeline, i);
    }

    return true;
}

/* Returns false if it has no memory, and so has taken no chunk. */
static bool work(struct pipeline *pipeline)
{
    struct pipeline_chunk *chunk = calloc(1, pipeline->chunk_size);

    if (!chunk)
        return false;

    while (process_next(pipeline, chunk))
        continue;

    km_wipe(chunk, pipeline->chunk_size);
    free(chunk);
    return true;
}

static void *run_thread(void *pipeline)
{
    work(pipeline);
    return NULL;
}

/* The work gets done with any number of threads. */
static void start_threads(struct pipeline *pipeline)
{
    cpu_set_t cores;

    if (sched_getaffinity(0, sizeof(cores), &cores) != 0)
        return;

    while (pipeline->n_threads + 1 < (size_t)MIN(CPU_COUNT(&cores), WORKERS_MAX) &&
           pthread_create(&pipeline->threads[pipeline->n_threads], NULL, run_thread, pipeline) == 0)
        pipeline->n_threads++;
}

enum km_err pipeline_run(const struct pipeline_stage *stages, size_t n_stages, size_t chunk_size,
                         void *arg, struct km_error *error)
{
    assert(n_stages <= PIPELINE_STAGES_MAX && stages[0].is_ordered &&
           stages[n_stages - 1].is_ordered);

    KM_CLEANUP(km_closep) int failure_fd = eventfd(0, EFD_CLOEXEC);
    if (failure_fd < 0)
        return km_fail(error, KM_ERR_IO, "%s", strerror(errno));

    struct pipeline pipeline = {.stages = stages,
                                .n_stages = n_stages,
                                .chunk_size = chunk_size,
                                .arg = arg,
                                .failure_fd = failure_fd,
                                .lock = PTHREAD_MUTEX_INITIALIZER,
                                .end = UINT64_MAX,
                                .error = error};

    for (size_t i = 0; i < n_stages; i++)
        pipeline.changed[i] = (pthread_cond_t)PTHREAD_COND_INITIALIZER;

    if (!work(&pipeline))
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    for (size_t i = 0; i < pipeline.n_threads; i++)
        pthread_join(pipeline.threads[i], NULL);
    return pipeline.err;
}
