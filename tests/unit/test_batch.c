/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of request batching (common/client/batch.h), with a multi-threaded client and servers in
 * this process.
 */
#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <stdint.h>
#include <cmocka.h>

#include "common/client/client_private.h"
#include "common/client/pool_private.h"
#include "common/util/clock.h"
#include "tests/unit/manual_clock.h"
#include "tests/unit/net_fixture.h"

#include <malloc.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

enum { N_THREADS = 24, CALLS_EACH = 100 };

struct echoer {
    pthread_t thread;
    struct km_client *client;
    size_t len;
    unsigned n_calls;
};

static void *echo(void *arg)
{
    struct echoer *echoer = arg;
    for (unsigned i = 0; i < echoer->n_calls; i++)
        assert_int_equal(net_echo(echoer->client, echoer->len), KM_OK);
    return NULL;
}

static void start_echoing(struct echoer *echoers, int n, struct km_client *client)
{
    assert_int_equal(net_echo(client, 100), KM_OK); /* learns the server's concurrency hint */
    for (int i = 0; i < n; i++) {
        echoers[i] =
            (struct echoer){.client = client, .len = 100 + (size_t)i, .n_calls = CALLS_EACH};
        assert_int_equal(pthread_create(&echoers[i].thread, NULL, echo, &echoers[i]), 0);
    }
}

static void wait_for_all(struct echoer *echoers, int n)
{
    for (int i = 0; i < n; i++)
        pthread_join(echoers[i].thread, NULL);
}

static void concurrent_requests_are_batched_and_get_their_own_replies(void **state)
{
    /* The number of threads, the server's concurrency hint, and whether batching is expected. */
    static const struct {
        int n;
        int concurrency;
        bool is_shared;
    } rows[] = {{N_THREADS, 2, true}, {N_THREADS, 0, false}, {5, 2, false}};

    (void)state;
    struct echoer echoers[N_THREADS];
    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        struct net_server server;
        net_server_start(&server, "a", net_free_port());
        server.concurrency = rows[i].concurrency;
        server.delay_ms = 1; /* makes the calls overlap */
        struct km_client *client = net_client("app", &server, 1);
        start_echoing(echoers, rows[i].n, client);
        wait_for_all(echoers, rows[i].n);
        print_message("   %d threads, %d concurrency: %d messages, %d requests in batches\n",
                      rows[i].n, rows[i].concurrency, server.n_calls, server.n_batched);
        assert_int_equal(server.n_batched > 0, rows[i].is_shared);
        assert_int_equal(server.n_calls < rows[i].n * CALLS_EACH, rows[i].is_shared);
        km_client_free(client);
        net_server_stop(&server);
    }
}

static void a_request_that_fails_in_a_batch_is_retried_individually(void **state)
{
    (void)state;
    struct echoer echoers[N_THREADS];
    for (int is_old = 0; is_old < 2; is_old++) {
        struct net_server server;
        net_server_start(&server, "a", net_free_port());
        server.concurrency = 2;
        server.is_old = is_old;
        server.refuses_last_in_batch = !is_old;
        struct km_client *client = net_client("app", &server, 1);
        start_echoing(echoers, N_THREADS, client);
        wait_for_all(echoers, N_THREADS);
        km_client_free(client);
        net_server_stop(&server);
    }
}

static void batched_requests_survive_a_server_failure(void **state)
{
    static const char *const names[] = {"a", "b", "c"};

    (void)state;
    struct echoer echoers[N_THREADS];
    struct net_server servers[3];
    for (int i = 0; i < 3; i++) {
        net_server_start(&servers[i], names[i], net_free_port());
        servers[i].concurrency = 2;
    }

    struct km_client *client = net_client("app", servers, 3);
    start_echoing(echoers, N_THREADS, client);
    servers[0].holds_replies = true;

    while (servers[0].n_late == 0)
        assert_int_equal(net_echo(client, 100), KM_OK);
    net_server_stop(&servers[0]);
    wait_for_all(echoers, N_THREADS);
    km_client_free(client);
    net_server_stop(&servers[1]);
    net_server_stop(&servers[2]);
}

static void *join_and_wait(void *queue)
{
    struct km_batch_entry entry = {0};

    km_batch_queue_join(queue, &entry, km_now_ms() + 600000);
    return NULL;
}

static unsigned count_queued(struct km_batch_queue *queue)
{
    pthread_mutex_lock(&queue->lock);
    unsigned n = queue->n_queued;
    pthread_mutex_unlock(&queue->lock);
    return n;
}

/* Joins without waiting. An entry gets a role only if it was queued, and then leaves again. */
static bool would_wait(struct km_batch_queue *queue, struct km_batch_entry *entry)
{
    entry->role = KM_BATCH_ALONE;
    assert_int_equal(km_batch_queue_join(queue, entry, 0 /* until */), KM_BATCH_LEADER);
    if (entry->role == KM_BATCH_ALONE)
        return false;

    km_batch_queue_leave(queue, entry);
    return true;
}

static void after_a_burst_only_a_full_batch_joins_a_message_in_flight(void **state)
{
    enum { CONCURRENCY = 4, N_UNBATCHED = 10, N_FOLLOWERS = KM_BATCH_MAX - 1 };

    (void)state;
    struct km_batch_queue queue = {0};
    struct km_batch_entry entry = {0};
    pthread_t threads[N_FOLLOWERS];

    km_batch_queue_init(&queue);
    km_batch_queue_set_concurrency(&queue, CONCURRENCY);
    for (int i = 0; i < N_UNBATCHED; i++)
        assert_false(would_wait(&queue, &entry));
    assert_true(would_wait(&queue, &entry));

    for (int i = 1; i < N_UNBATCHED; i++)
        km_batch_queue_leave(&queue, &entry);
    assert_true(would_wait(&queue, &entry));

    for (int i = 0; i < N_FOLLOWERS; i++)
        assert_int_equal(pthread_create(&threads[i], NULL, join_and_wait, &queue), 0);
    WAIT_UNTIL(count_queued(&queue) == N_FOLLOWERS);

    assert_false(would_wait(&queue, &entry));
    assert_int_equal(count_queued(&queue), 0);
    km_batch_queue_leave(&queue, &entry);
    km_batch_distribute(&entry, NULL);
    for (int i = 0; i < N_FOLLOWERS; i++)
        pthread_join(threads[i], NULL);

    /* Without another burst, requests soon stop waiting. */
    for (int i = 0; would_wait(&queue, &entry); i++)
        assert_true(i < CONCURRENCY * KM_BATCH_MAX);
}

static void a_child_starts_with_an_empty_batch_queue(void **state)
{
    (void)state;
    struct km_batch_entry waiting = {.len = 1};
    struct km_process_state *process = km_process_state_new();
    _Atomic(struct km_process_state *) at = process;

    int status;
    process->batch_queues[0].n_messages = process->batch_queues[0].n_requests = 100;
    process->batch_queues[0].n_to_batch = 1;
    process->batch_queues[0].first = &waiting;

    pid_t pid = fork();
    if (pid == 0) {
        const struct km_batch_queue *queue = &km_process_state_get(&at)->batch_queues[0];
        _exit(queue->first || queue->n_to_batch ? 1 : (int)(queue->n_messages + queue->n_requests));
    }

    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
    km_process_state_free(process);
}

/* Another thread of the child may have loaded the pointer just before it was replaced. */
static void the_inherited_state_stays_readable_in_a_child(void **state)
{
    (void)state;
    struct km_process_state *process = km_process_state_new();
    _Atomic(struct km_process_state *) at = process;
    int status;

    pid_t pid = fork();
    if (pid == 0) {
        mallopt(M_PERTURB, 0xff); /* free overwrites the memory */
        _exit(km_process_state_get(&at) == process || process->pid != getppid());
    }

    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
    km_process_state_free(process);
}

static void a_request_that_has_waited_too_long_takes_the_others_along(void **state)
{
    struct km_batch_entry other = {0};
    struct km_batch_entry late = {0};
    struct km_batch_queue queue = {.lock = PTHREAD_MUTEX_INITIALIZER,
                                   .first = &other,
                                   .last = &other.next,
                                   .n_requests = 9,
                                   .n_queued = 1,
                                   .n_messages = 1,
                                   .concurrency = 1};

    (void)state;
    assert_int_equal(km_batch_queue_join(&queue, &late, 0 /* until */), KM_BATCH_LEADER);
    assert_ptr_equal(late.next, &other);

    km_batch_queue_leave(&queue, &late);
    assert_int_equal(queue.n_requests, 8);
    assert_int_equal(queue.n_messages, 1);
    assert_ptr_equal(queue.last, &queue.first);
}

static unsigned count_all_queued(struct km_client *client)
{
    unsigned n = 0;

    for (unsigned kind = 0; kind < KM_HEDGING_KINDS; kind++)
        n += count_queued(km_pool_batch_queue(client->pool, kind));
    return n;
}

static void a_refused_batch_is_split_after_half_of_its_time(void **state)
{
    enum { N_UNBATCHED = 2, N_BATCHED = 2, N_CALLS = N_UNBATCHED + N_BATCHED, TIMEOUT_MS = 2000 };

    (void)state;
    struct echoer echoers[N_CALLS];
    struct net_server server;

    /* The queue computes its deadline from the manual clock, but waits on the real one. Move the
     * manual clock far ahead, so that no call leaves the queue on a slow machine. */
    manual_clock_advance(2 * WAIT_TIMEOUT_MS);
    net_server_start(&server, "a", net_free_port());
    server.concurrency = 1;
    server.refuses_batches = true;

    struct km_client *client = net_client_with_timeout("app", &server, 1, TIMEOUT_MS);
    assert_int_equal(net_echo(client, 100), KM_OK); /* learns the server's concurrency hint */

    server.holds_replies = true;
    for (int i = 0; i < N_CALLS; i++) {
        echoers[i] = (struct echoer){.client = client, .len = 100, .n_calls = 1};
        assert_int_equal(pthread_create(&echoers[i].thread, NULL, echo, &echoers[i]), 0);
    }

    WAIT_UNTIL(count_all_queued(client) == N_BATCHED);
    server.holds_replies = false;
    WAIT_UNTIL(server.n_batched >= 2 * N_BATCHED); /* it is retried as a whole */

    manual_clock_advance(TIMEOUT_MS / 2);
    wait_for_all(echoers, N_CALLS);

    km_client_free(client);
    net_server_stop(&server);
}

int main(void)
{
    signal(SIGPIPE, SIG_DFL); /* as in an application, a SIGPIPE would be fatal */
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(concurrent_requests_are_batched_and_get_their_own_replies),
        cmocka_unit_test(a_request_that_fails_in_a_batch_is_retried_individually),
        cmocka_unit_test(batched_requests_survive_a_server_failure),
        cmocka_unit_test(after_a_burst_only_a_full_batch_joins_a_message_in_flight),
        cmocka_unit_test(a_request_that_has_waited_too_long_takes_the_others_along),
        MANUAL_CLOCK_TEST(a_refused_batch_is_split_after_half_of_its_time),
        cmocka_unit_test(a_child_starts_with_an_empty_batch_queue),
        cmocka_unit_test(the_inherited_state_stays_readable_in_a_child),
    };
    return cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);
}
