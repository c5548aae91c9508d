/* SPDX-License-Identifier: Apache-2.0
 *
 * The executor with its real thread pools and shares. Work blocks until the test lets it finish.
 */
#include "tests/unit/unit.h"

#include "common/pkcs11/attr.h"
#include "server/service/call/executor.h"
#include "server/util/thread.h"

#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define THREADS 8
#define QUEUE_MAX 256
#define TIMEOUT_S 60
#define MIB ((size_t)1024 * 1024)

struct caller {
    struct km_identity identity;
    sem_t started;
    sem_t may_finish;
    unsigned n_accepted;
    unsigned n_awaited;
};

struct blocking_work {
    struct km_work work;
    struct caller *caller;
};

static struct km_executor *executor;
static struct caller callers[16];
static unsigned n_callers;
static _Atomic bool lacks_threads;

__typeof__(km_thread_start) __real_km_thread_start;
__typeof__(km_thread_start) __wrap_km_thread_start;

bool __wrap_km_thread_start(pthread_t *ret, const pthread_attr_t *attr, const char *name,
                            void *(*run)(void *), void *arg)
{
    return !lacks_threads && __real_km_thread_start(ret, attr, name, run, arg);
}

static struct caller *new_caller(const char *role)
{
    struct caller *caller = &callers[n_callers++];
    char uri[KM_IDENTITY_MAX];

    memset(caller, 0, sizeof(*caller));
    snprintf(uri, sizeof(uri), "spiffe://c1/%s/n%u", role, n_callers);
    assert_int_equal(km_identity_parse(uri, &caller->identity), KM_OK);
    sem_init(&caller->started, 0, 0);
    sem_init(&caller->may_finish, 0, 0);
    return caller;
}

static void block(struct km_work *work)
{
    struct caller *caller = ((struct blocking_work *)work)->caller;

    free(work);
    sem_post(&caller->started);
    sem_wait(&caller->may_finish);
}

/* Returns the reason for a refusal, or "". */
static const char *submit(struct caller *caller, enum km_pool_kind pool, size_t bytes)
{
    struct blocking_work *work = malloc(sizeof(*work));

    work->work =
        (struct km_work){.pool = pool, .identity = &caller->identity, .bytes = bytes, .run = block};
    work->caller = caller;

    static struct km_error error;
    if (km_executor_submit(executor, &work->work, &error)) {
        free(work);
        return km_error_flatten(&error);
    }

    caller->n_accepted++;
    return "";
}

static void await_starts(struct caller *caller, unsigned n)
{
    struct timespec deadline = {.tv_sec = time(NULL) + TIMEOUT_S};

    for (unsigned i = 0; i < n; i++)
        assert_int_equal(sem_timedwait(&caller->started, &deadline), 0);
    caller->n_awaited += n;
}

/* A new identity submits work until it is refused. Returns once `n_running` have started. */
static struct caller *flood(const char *role, enum km_pool_kind pool, unsigned n_running)
{
    struct caller *caller = new_caller(role);

    while (submit(caller, pool, 1)[0] == 0)
        assert_true(caller->n_accepted <= QUEUE_MAX);
    await_starts(caller, n_running);
    return caller;
}

/* Four clients take every thread of the applications. Returns the one that has the most. */
static struct caller *occupy_all_threads(enum km_pool_kind pool)
{
    struct caller *first = flood("client", pool, 4);

    flood("client", pool, 2);
    flood("client", pool, 1);
    flood("client", pool, 1);
    return first;
}

static void assert_served(const char *role, enum km_pool_kind pool)
{
    struct caller *caller = new_caller(role);

    assert_string_equal(submit(caller, pool, 1), "");
    await_starts(caller, 1);
}

static int start(void **state)
{
    static const unsigned threads[KM_N_POOLS] = {THREADS, THREADS, THREADS, THREADS};

    (void)state;
    n_callers = 0;
    lacks_threads = false;
    return km_executor_new(threads, QUEUE_MAX, &executor);
}

/* Also checks that all accepted work runs. */
static int stop(void **state)
{
    (void)state;
    for (unsigned i = 0; i < n_callers; i++)
        for (unsigned k = 0; k < callers[i].n_accepted; k++)
            sem_post(&callers[i].may_finish);

    km_executor_free(executor);

    for (unsigned i = 0; i < n_callers; i++)
        await_starts(&callers[i], callers[i].n_accepted - callers[i].n_awaited);
    return 0;
}

static void one_identity_gets_half_of_the_threads_and_the_queue(void **state)
{
    struct caller *hostile = flood("client", KM_POOL_BLOCKING, THREADS / 2);

    (void)state;
    assert_int_equal(hostile->n_accepted, QUEUE_MAX / 2);
    assert_non_null(strstr(submit(hostile, KM_POOL_BLOCKING, 1), "queue_max"));

    for (int i = 0; i < THREADS / 2; i++)
        assert_served("client", KM_POOL_BLOCKING);
    assert_int_equal(sem_trywait(&hostile->started), -1);
}

static void a_new_identity_does_not_wait_behind_a_backlog(void **state)
{
    struct caller *hostile = occupy_all_threads(KM_POOL_BLOCKING);
    struct caller *victim = new_caller("client");

    (void)state;
    assert_string_equal(submit(victim, KM_POOL_BLOCKING, 1), "");
    sem_post(&hostile->may_finish);
    await_starts(victim, 1);
}

static void identities_take_turns_on_the_last_thread(void **state)
{
    (void)state;
    for (int i = 0; i < THREADS - 1; i++)
        assert_served("client", KM_POOL_BLOCKING);

    struct caller *first = flood("client", KM_POOL_BLOCKING, 1);
    struct caller *second = flood("client", KM_POOL_BLOCKING, 0);
    for (int round = 0; round < 3; round++) {
        sem_post(&first->may_finish);
        await_starts(second, 1);
        sem_post(&second->may_finish);
        await_starts(first, 1);
    }
}

static void administrators_and_servers_have_reserves(void **state)
{
    (void)state;
    occupy_all_threads(KM_POOL_BLOCKING);

    while (flood("auditor", KM_POOL_BLOCKING, 0)->n_accepted > 0)
        continue; /* until the applications' queue is full */

    flood("operator", KM_POOL_BLOCKING, 4);

    assert_served("operator", KM_POOL_BLOCKING);
    assert_served("officer", KM_POOL_BLOCKING);
    assert_served("server", KM_POOL_BLOCKING);
}

static void queued_memory_is_limited_per_identity(void **state)
{
    struct caller *hostile = new_caller("client");

    (void)state;
    for (int i = 0; i < 4; i++)
        assert_string_equal(submit(hostile, KM_POOL_COMPUTE, 64 * MIB), "");

    assert_non_null(
        strstr(submit(hostile, KM_POOL_COMPUTE, 64 * MIB), "memory for queued requests"));
    assert_string_equal(submit(new_caller("client"), KM_POOL_COMPUTE, 64 * MIB), "");
}

static void a_stalled_hsm_does_not_delay_other_work(void **state)
{
    (void)state;
    occupy_all_threads(KM_POOL_HSM);

    assert_served("client", KM_POOL_COMPUTE);
    assert_served("client", KM_POOL_BLOCKING);
    assert_served("operator", KM_POOL_BLOCKING);
}

static void rsa_key_generation_does_not_delay_other_work(void **state)
{
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__KeyPairGenerate generate = KMW__KEY_PAIR_GENERATE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;

    (void)state;
    generate.mechanism = &mechanism;
    request.op_case = KMW__REQUEST__OP_KEY_PAIR_GENERATE;
    request.key_pair_generate = &generate;

    mechanism.type = CKM_RSA_PKCS_KEY_PAIR_GEN;
    occupy_all_threads(km_executor_blocking_pool(&request));

    mechanism.type = CKM_EC_KEY_PAIR_GEN;
    assert_served("client", km_executor_blocking_pool(&request));
    assert_served("client", KM_POOL_COMPUTE);
}

static void slow_unwraps_and_imports_share_the_key_generation_threads(void **state)
{
    uint8_t class[8] = {CKO_SECRET_KEY};
    Kmw__Attr attr = {.type = CKA_CLASS, .value = {sizeof(class), class}};
    Kmw__Attr *attrs[] = {&attr};
    Kmw__Template template = {.n_attrs = 1, .attrs = attrs};
    Kmw__Mechanism mechanism = {.type = CKM_RSA_PKCS_OAEP};
    Kmw__KeyUnwrap unwrap_body = {.mechanism = &mechanism, .template_ = &template};
    Kmw__ObjectCreate create_body = {.template_ = &template};
    Kmw__Request unwrap = {.op_case = KMW__REQUEST__OP_KEY_UNWRAP, .key_unwrap = &unwrap_body};
    Kmw__Request create = {.op_case = KMW__REQUEST__OP_OBJECT_CREATE,
                           .object_create = &create_body};

    (void)state;
    assert_int_equal(km_executor_blocking_pool(&unwrap), KM_POOL_KEYGEN);
    mechanism.type = CKM_RSA_AES_KEY_WRAP;
    assert_int_equal(km_executor_blocking_pool(&unwrap), KM_POOL_KEYGEN);

    mechanism.type = CKM_AES_KEY_WRAP_KWP;
    assert_int_equal(km_executor_blocking_pool(&unwrap), KM_POOL_BLOCKING);
    assert_int_equal(km_executor_blocking_pool(&create), KM_POOL_BLOCKING);

    class[0] = CKO_PRIVATE_KEY;
    assert_int_equal(km_executor_blocking_pool(&unwrap), KM_POOL_KEYGEN);
    assert_int_equal(km_executor_blocking_pool(&create), KM_POOL_KEYGEN);

    unwrap_body.template_ = NULL;
    assert_int_equal(km_executor_blocking_pool(&unwrap), KM_POOL_KEYGEN);
}

static void without_new_threads_work_waits_for_a_busy_one_or_is_refused(void **state)
{
    struct caller *caller = new_caller("client");

    (void)state;
    lacks_threads = true;
    assert_non_null(strstr(submit(caller, KM_POOL_COMPUTE, 1), "threads"));

    lacks_threads = false;
    assert_string_equal(submit(caller, KM_POOL_COMPUTE, 1), "");
    await_starts(caller, 1);

    lacks_threads = true;
    assert_string_equal(submit(caller, KM_POOL_COMPUTE, 1), "");
    sem_post(&caller->may_finish);
    await_starts(caller, 1);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, start, stop)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(one_identity_gets_half_of_the_threads_and_the_queue),
        TEST(a_new_identity_does_not_wait_behind_a_backlog),
        TEST(identities_take_turns_on_the_last_thread),
        TEST(administrators_and_servers_have_reserves),
        TEST(without_new_threads_work_waits_for_a_busy_one_or_is_refused),
        TEST(queued_memory_is_limited_per_identity),
        TEST(a_stalled_hsm_does_not_delay_other_work),
        TEST(rsa_key_generation_does_not_delay_other_work),
        cmocka_unit_test(slow_unwraps_and_imports_share_the_key_generation_threads),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
