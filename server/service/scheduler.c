/* SPDX-License-Identifier: Apache-2.0
 *
 * A job is charged to its identity from submission until it has run. Slow key generation has a
 * small pool of its own: on the many threads that exist for waiting, it would take the processor
 * from Raft and the I/O threads, and every session of an HSM. Slow imports and unwraps share it.
 */
#include "server/service/scheduler.h"

#include "common/client/client.h"
#include "common/pkcs11/mech.h"
#include "server/util/quota.h"

#include <stdlib.h>

#define QUEUE_RESERVE 256
#define MEMORY_CAPACITY (512u * 1024 * 1024)
#define MEMORY_RESERVE (32u * 1024 * 1024)

static const struct {
    const char *name;
    unsigned reserve;
} pools[KM_JOB_KINDS] = {
    [KM_JOB_COMPUTE] = {"km-worker", 8},
    [KM_JOB_HSM] = {"km-hsm", 1}, /* only clients may use keys */
    [KM_JOB_BLOCKING] = {"km-blocking", 8},
    [KM_JOB_KEYGEN] = {"km-keygen", 1}, /* only clients may generate keys */
};

struct km_scheduler {
    struct km_thread_pool *pools[KM_JOB_KINDS];
    struct km_quota *entries;
    struct km_quota *memory;
};

enum km_err km_scheduler_new(const unsigned threads[KM_JOB_KINDS], unsigned queue_max,
                             struct km_scheduler **ret)
{
    struct km_scheduler *scheduler = calloc(1, sizeof(*scheduler));

    if (!scheduler)
        return KM_ERR_NOMEM;

    scheduler->entries = km_quota_new(queue_max, QUEUE_RESERVE);
    scheduler->memory = km_quota_new(MEMORY_CAPACITY, MEMORY_RESERVE);

    enum km_err err = scheduler->entries && scheduler->memory ? KM_OK : KM_ERR_NOMEM;
    for (int kind = 0; kind < KM_JOB_KINDS && !err; kind++)
        err = km_thread_pool_new(pools[kind].name, threads[kind], pools[kind].reserve,
                                 &scheduler->pools[kind]);
    if (err) {
        km_scheduler_free(scheduler);
        return err;
    }

    *ret = scheduler;
    return KM_OK;
}

void km_scheduler_free(struct km_scheduler *scheduler)
{
    if (!scheduler)
        return;

    /* In ascending order, because a running job may still move to a later pool. */
    for (int kind = 0; kind < KM_JOB_KINDS; kind++)
        km_thread_pool_free(scheduler->pools[kind]);

    km_quota_free(scheduler->entries);
    km_quota_free(scheduler->memory);
    free(scheduler);
}

enum km_job_kind km_job_kind_of_waiting(const Kmw__Request *request)
{
    const Kmw__Mechanism *mechanism = NULL;

    if (request->op_case == KMW__REQUEST__OP_KEY_UNWRAP ||
        request->op_case == KMW__REQUEST__OP_OBJECT_CREATE)
        return km_request_may_be_slow(request) ? KM_JOB_KEYGEN : KM_JOB_BLOCKING;

    if (request->op_case == KMW__REQUEST__OP_KEY_GENERATE)
        mechanism = request->key_generate->mechanism;
    if (request->op_case == KMW__REQUEST__OP_KEY_PAIR_GENERATE)
        mechanism = request->key_pair_generate->mechanism;
    if (!mechanism)
        return KM_JOB_BLOCKING;

    switch (mechanism->type) {
    case CKM_RSA_PKCS_KEY_PAIR_GEN:
    case CKM_SLH_DSA_KEY_PAIR_GEN:
    case CKM_PKCS5_PBKD2:
        return KM_JOB_KEYGEN;
    default:
        return KM_JOB_BLOCKING;
    }
}

static void release(struct km_scheduler *scheduler, const struct km_identity *identity,
                    size_t bytes)
{
    km_quota_release(scheduler->memory, identity, bytes);
    km_quota_release(scheduler->entries, identity, 1);
}

static void run_job(struct km_task *task)
{
    struct km_job *job = (struct km_job *)task;

    /* Copies, because the job and its identity may be gone after it has run. */
    struct km_scheduler *scheduler = job->scheduler;
    struct km_identity identity = *job->identity;
    size_t bytes = job->bytes;

    job->run(job);
    release(scheduler, &identity, bytes);
}

const char *km_scheduler_submit(struct km_scheduler *scheduler, struct km_job *job)
{
    if (!km_quota_acquire(scheduler->entries, job->identity, 1))
        return "this identity's share of the request queue (queue_max) is full; send fewer "
               "requests at once";

    if (!km_quota_acquire(scheduler->memory, job->identity, job->bytes)) {
        km_quota_release(scheduler->entries, job->identity, 1);
        return "this identity's share of the memory for queued requests is full; send fewer large "
               "requests at once";
    }

    job->scheduler = scheduler;
    job->task.run = run_job;

    enum km_err err = km_thread_pool_submit(scheduler->pools[job->kind], job->identity, &job->task);
    if (!err)
        return NULL;

    release(scheduler, job->identity, job->bytes);
    return err == KM_ERR_CLOSED ? "this server is stopping" : "this server is out of memory";
}
