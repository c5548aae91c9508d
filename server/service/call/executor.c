/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs requests on thread pools, and charges each to its identity until it has run. The pools are
 * separate so that one kind of work cannot starve another: a stalled HSM occupies only its own.
 * Slow key generation, imports and unwraps have a small pool; on the many blocking threads they
 * would starve Raft and the network threads, and would occupy every HSM session.
 */
#include "server/service/call/executor.h"

#include "common/client/client.h"
#include "common/pkcs11/mech.h"
#include "server/util/fair_share.h"

#include <stdlib.h>

#define QUEUE_RESERVE 256
#define MEMORY_CAPACITY (512u * 1024 * 1024)
#define MEMORY_RESERVE (32u * 1024 * 1024)

static const struct {
    const char *name;
    unsigned reserve;
} pools[KM_N_POOLS] = {
    [KM_POOL_COMPUTE] = {"km-worker", 8},
    [KM_POOL_HSM] = {"km-hsm", 1}, /* only clients may use keys */
    [KM_POOL_BLOCKING] = {"km-blocking", 8},
    [KM_POOL_KEYGEN] = {"km-keygen", 1}, /* only clients may generate keys */
};

struct km_executor {
    struct km_thread_pool *pools[KM_N_POOLS];
    struct km_fair_share *entries;
    struct km_fair_share *memory;
};

enum km_err km_executor_new(const unsigned threads[KM_N_POOLS], unsigned queue_max,
                            struct km_executor **ret)
{
    struct km_executor *executor = calloc(1, sizeof(*executor));

    if (!executor)
        return KM_ERR_NOMEM;

    executor->entries = km_fair_share_new(queue_max, QUEUE_RESERVE);
    executor->memory = km_fair_share_new(MEMORY_CAPACITY, MEMORY_RESERVE);

    enum km_err err = executor->entries && executor->memory ? KM_OK : KM_ERR_NOMEM;
    for (int pool = 0; pool < KM_N_POOLS && !err; pool++)
        err = km_thread_pool_new(pools[pool].name, threads[pool], pools[pool].reserve,
                                 &executor->pools[pool]);
    if (err) {
        km_executor_free(executor);
        return err;
    }

    *ret = executor;
    return KM_OK;
}

void km_executor_free(struct km_executor *executor)
{
    if (!executor)
        return;

    /* In ascending order, because running work may still move to a later pool. */
    for (int pool = 0; pool < KM_N_POOLS; pool++)
        km_thread_pool_free(executor->pools[pool]);

    km_fair_share_free(executor->entries);
    km_fair_share_free(executor->memory);
    free(executor);
}

enum km_pool_kind km_executor_blocking_pool(const Kmw__Request *request)
{
    const Kmw__Mechanism *mechanism = NULL;

    if (request->op_case == KMW__REQUEST__OP_KEY_UNWRAP ||
        request->op_case == KMW__REQUEST__OP_OBJECT_CREATE)
        return km_request_may_be_slow(request) ? KM_POOL_KEYGEN : KM_POOL_BLOCKING;

    if (request->op_case == KMW__REQUEST__OP_KEY_ROTATE) /* its key type is not known yet */
        return KM_POOL_KEYGEN;

    if (request->op_case == KMW__REQUEST__OP_KEY_GENERATE)
        mechanism = request->key_generate->mechanism;
    if (request->op_case == KMW__REQUEST__OP_KEY_PAIR_GENERATE)
        mechanism = request->key_pair_generate->mechanism;
    if (!mechanism)
        return KM_POOL_BLOCKING;

    switch (mechanism->type) {
    case CKM_RSA_PKCS_KEY_PAIR_GEN:
    case CKM_SLH_DSA_KEY_PAIR_GEN:
    case CKM_PKCS5_PBKD2:
        return KM_POOL_KEYGEN;
    default:
        return KM_POOL_BLOCKING;
    }
}

static void release(struct km_executor *executor, const struct km_identity *identity, size_t bytes)
{
    km_fair_share_release(executor->memory, identity, bytes);
    km_fair_share_release(executor->entries, identity, 1);
}

static void run_work(struct km_task *task)
{
    struct km_work *work = (struct km_work *)task;

    /* Copies, because the work and its identity may be freed while it runs. */
    struct km_executor *executor = work->executor;
    struct km_identity identity = *work->identity;
    size_t bytes = work->bytes;

    work->run(work);
    release(executor, &identity, bytes);
}

enum km_err km_executor_submit(struct km_executor *executor, struct km_work *work,
                               struct km_error *error)
{
    if (!km_fair_share_acquire(executor->entries, work->identity, 1))
        return km_fail(error, KM_ERR_BUSY,
                       "this identity's share of the request queue (queue_max) is full" KM_REMEDY
                       "send fewer requests at once");

    if (!km_fair_share_acquire(executor->memory, work->identity, work->bytes)) {
        km_fair_share_release(executor->entries, work->identity, 1);
        return km_fail(error, KM_ERR_BUSY,
                       "this identity's share of the memory for queued requests is full" KM_REMEDY
                       "send fewer large requests at once");
    }

    work->executor = executor;
    work->task.run = run_work;

    enum km_err err =
        km_thread_pool_submit(executor->pools[work->pool], work->identity, &work->task);
    if (!err)
        return KM_OK;

    release(executor, work->identity, work->bytes);
    return km_fail(error, err, "this server is %s",
                   err == KM_ERR_CLOSED ? "stopping" : "out of memory or threads");
}
