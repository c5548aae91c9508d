/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of the cluster client against servers in this process: server selection, failover, hedged
 * requests, fork(), certificate reloading and client.conf. Most tests use a manual clock.
 */
#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <stdint.h>
#include <cmocka.h>

#include "common/client/connector.h"
#include "common/client/client_private.h"
#include "common/client/hedging.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/wire/tls.h"
#include "tests/unit/net_fixture.h"
#include "tests/unit/manual_clock.h"

#include <dirent.h>
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

/* Times on the manual clock. */
enum {
    CALL_TIMEOUT_MS = 2000,
    /* The longest delays before a hedged request is sent (common/client/hedging.c). */
    HEDGE_USE_MS = 150,
    HEDGE_CHANGE_MS = 250,
    BACKOFF_MAX_MS = 2000, /* the longest time that a server is avoided (pool_health.c) */
};

/* A call on its own thread, so that the test can drive the servers and the clock meanwhile. */
struct call {
    struct km_client *client;
    Kmw__Change *change;
    uint32_t timeout_ms;
    pthread_t thread;
    enum km_err result;
    atomic_bool is_done;
};

static void *call_run(void *arg)
{
    struct call *call = arg;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Random random = KMW__RANDOM__INIT;
    Kmw__Reply *reply = NULL;

    random.len = 32;
    request.op_case = KMW__REQUEST__OP_RANDOM;
    request.random = &random;
    request.change = call->change;
    request.timeout_ms = call->timeout_ms;

    call->result = km_client_call(call->client, &request, true /* retryable */, &reply);
    assert_int_equal(request.timeout_ms, call->timeout_ms);
    kmw__reply__free_unpacked(reply, NULL);
    call->is_done = true;
    return NULL;
}

static void call_start(struct call *call)
{
    call->is_done = false;
    assert_int_equal(pthread_create(&call->thread, NULL, call_run, call), 0);
}

static enum km_err call_finish(struct call *call)
{
    pthread_join(call->thread, NULL);
    return call->result;
}

/* Advances the clock until the call gives up. */
static enum km_err call_expire(struct call *call)
{
    while (!call->is_done) {
        manual_clock_advance(CALL_TIMEOUT_MS);
        usleep(10000);
    }

    return call_finish(call);
}

static int total_calls(struct net_server servers[3])
{
    return servers[0].n_calls + servers[1].n_calls + servers[2].n_calls;
}

static void the_local_zone_is_preferred_and_others_are_the_fallback(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS);
    struct call call = {.client = client};

    for (int i = 0; i < 20; i++)
        assert_int_equal(net_random(client, 32), KM_OK);
    assert_int_equal(servers[0].n_calls, 20);

    servers[0].verdict = KMW__REPLY__VERDICT__RETRY_OTHER;
    for (int i = 0; i < 10; i++)
        assert_int_equal(net_random(client, 32), KM_OK);
    assert_int_equal(servers[0].n_calls, 21); /* tried once, then avoided */

    servers[0].verdict = KMW__REPLY__VERDICT__ANSWER;
    manual_clock_advance(100);
    assert_int_equal(net_random(client, 32), KM_OK);
    assert_int_equal(servers[0].n_calls, 22);

    /* Busy servers are retried after pauses of 5, 10, 20 and 40 ms. */
    for (int i = 0; i < 3; i++)
        servers[i].verdict = KMW__REPLY__VERDICT__BUSY;

    uint64_t start_ms = km_utc_ms();
    call_start(&call);
    WAIT_UNTIL(servers[0].n_calls >= 22 + 5);
    assert_true(km_utc_ms() - start_ms >= 50);
    manual_clock_advance(CALL_TIMEOUT_MS);
    assert_int_equal(call_finish(&call), KM_ERR_TIMEOUT);

    for (int i = 0; i < 3; i++)
        servers[i].verdict = KMW__REPLY__VERDICT__UNDECIDED;
    servers[0].n_calls = 0;
    call_start(&call);
    WAIT_UNTIL(servers[0].n_calls >= 3);
    manual_clock_advance(CALL_TIMEOUT_MS);
    assert_int_equal(call_finish(&call), KM_ERR_UNDECIDED);

    km_client_free(client);
    net_stop_three(servers);
}

static void an_unknown_verdict_leaves_the_outcome_open(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS);
    struct call call = {.client = client};

    for (int i = 0; i < 3; i++)
        servers[i].verdict = (Kmw__Reply__Verdict)99;
    call_start(&call);
    WAIT_UNTIL(servers[0].n_calls >= 2);
    assert_int_equal(call_expire(&call), KM_ERR_UNDECIDED);

    km_client_free(client);
    net_stop_three(servers);
}

static void calls_fail_over_and_time_out_only_if_all_servers_are_down(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS);
    struct call call = {.client = client};

    assert_int_equal(net_random(client, 32), KM_OK);
    net_server_stop(&servers[0]);

    for (int i = 0; i < 100; i++)
        assert_int_equal(net_random(client, 32), KM_OK);

    net_server_stop(&servers[1]);
    net_server_stop(&servers[2]);
    call_start(&call);
    assert_int_equal(call_expire(&call), KM_ERR_TIMEOUT);

    net_server_start(&servers[2], "c", servers[2].port);
    assert_int_equal(net_random(client, 32), KM_OK);

    km_client_free(client);
    net_server_stop(&servers[2]);
}

static void error_logging_is_rate_limited(void **state)
{
    (void)state;
    struct net_server server;
    char path[] = "/tmp/km-test-client-XXXXXX";
    char text[16384];
    int fd = mkstemp(path);
    int n_lines = 0;

    assert_true(fd >= 0);
    net_server_start(&server, "b", net_free_port());
    strcpy(server.name, "a"); /* a name mismatch makes each call fail immediately */

    struct km_client *client = net_client("app", &server, 1);
    assert_int_equal(km_log_open("t", path, KM_LOG_ERROR), KM_OK);

    for (int i = 0; i < 20; i++)
        assert_int_equal(net_random(client, 32), KM_ERR_TLS);
    manual_clock_advance(1000);
    assert_int_equal(net_random(client, 32), KM_ERR_TLS);
    assert_int_equal(km_log_open("t", "stderr", KM_LOG_INFO), KM_OK);

    ssize_t n = read(fd, text, sizeof(text) - 1);
    assert_true(n > 0);
    text[n] = '\0';

    for (const char *p = text; (p = strchr(p, '\n')) != NULL; p++)
        n_lines++;
    assert_int_equal(n_lines, 2);
    assert_non_null(strstr(text, "random: no server answered: a ("));
    assert_non_null(strstr(text, "more calls failed since the previous message): a ("));
    close(fd);
    unlink(path);
    km_client_free(client);
    net_server_stop(&server);
}

static void a_stalled_handshake_starts_a_parallel_connection(void **state)
{
    (void)state;
    struct net_server servers[2];
    int fd = net_start_stopped(&servers[0], "a");
    net_server_start(&servers[1], "b", net_free_port());

    struct call call = {.client = net_client("app", servers, 2)};

    call_start(&call);
    net_wait_for_connection(fd);
    manual_clock_advance(KM_CONNECT_RACE_MS);
    assert_int_equal(call_finish(&call), KM_OK);

    km_client_free(call.client);
    net_server_stop(&servers[1]);
    close(fd);
}

/* Waiting for the server's greeting first would cost a round trip. */
static void the_tls_handshake_starts_before_the_server_greets(void **state)
{
    (void)state;
    struct net_server server;
    int listener = net_start_stopped(&server, "a");
    struct call call = {.client = net_client_with_timeout("app", &server, 1, CALL_TIMEOUT_MS)};

    call_start(&call);
    int fd = accept(listener, NULL, NULL);
    net_wait_for_client_hello(fd);

    assert_int_equal(call_expire(&call), KM_ERR_TIMEOUT);
    km_client_free(call.client);
    close(fd);
    close(listener);
}

static void a_slow_server_is_hedged_then_avoided_then_used_again(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS);
    struct call call = {.client = client};

    servers[0].holds_replies = true;
    for (int i = 1; i <= 4; i++) {
        call_start(&call);
        WAIT_UNTIL(servers[0].n_late == i);
        manual_clock_advance(HEDGE_USE_MS);
        assert_int_equal(call_finish(&call), KM_OK);
    }

    /* After four late replies the server is avoided for a while. */
    assert_int_equal(net_random(client, 32), KM_OK);
    assert_int_equal(servers[0].n_calls, 4);

    servers[0].holds_replies = false;
    manual_clock_advance(BACKOFF_MAX_MS);
    assert_int_equal(net_random(client, 32), KM_OK);
    assert_int_equal(servers[0].n_calls, 5);

    km_client_free(client);
    net_stop_three(servers);
}

static void the_losing_reply_of_a_hedged_request_is_wiped(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS);
    struct call call = {.client = client};
    struct km_conn *loser = NULL;

    servers[0].holds_replies = true;
    call_start(&call);
    WAIT_UNTIL(servers[0].n_late == 1);
    manual_clock_advance(HEDGE_USE_MS);
    assert_int_equal(call_finish(&call), KM_OK);

    servers[0].holds_replies = false;
    WAIT_UNTIL(loser || (loser = km_pool_take(client->pool, 0)));
    assert_int_equal(loser->channel->plain_len, 0);

    km_pool_put(client->pool, loser);
    km_client_free(client);
    net_stop_three(servers);
}

/* The first server's reply arrives while the client is still connecting to the second server. */
static void a_late_reply_is_accepted_while_the_hedge_connects(void **state)
{
    (void)state;
    struct net_server servers[2];
    net_server_start(&servers[0], "a", net_free_port());

    int fd = net_start_stopped(&servers[1], "b");
    struct km_client *client = net_client("app", servers, 2);
    struct call call = {.client = client};

    servers[0].holds_replies = true;
    call_start(&call);
    WAIT_UNTIL(servers[0].n_late == 1);
    manual_clock_advance(HEDGE_USE_MS);
    net_wait_for_connection(fd);

    servers[0].holds_replies = false;
    assert_int_equal(call_finish(&call), KM_OK);

    km_client_free(client);
    net_server_stop(&servers[0]);
    close(fd);
}

/* On a slow machine this can miss a connection, but never reports a false one. */
static void assert_not_dialed(int listener)
{
    assert_false(net_is_dialed(listener, 400 /* within_ms */));
}

static void a_futile_hedge_is_not_repeated(void **state)
{
    (void)state;
    struct net_server servers[2];
    net_server_start(&servers[0], "a", net_free_port());

    int listener = net_start_stopped(&servers[1], "b");
    struct call call = {.client = net_client("app", servers, 2)};

    for (int i = 1; i <= 3; i++) {
        /* After a pause, the servers no longer count as overloaded. */
        if (i == 3)
            manual_clock_advance(1000);

        servers[0].holds_replies = true;
        call_start(&call);
        WAIT_UNTIL(servers[0].n_calls == i);
        manual_clock_advance(HEDGE_USE_MS);
        if (i != 2)
            close(accept(listener, NULL, NULL));
        else
            assert_not_dialed(listener);

        servers[0].holds_replies = false;
        assert_int_equal(call_finish(&call), KM_OK);
    }

    km_client_free(call.client);
    net_server_stop(&servers[0]);
    close(listener);
}

static void a_slow_reply_after_a_pause_does_not_restore_the_long_hedging_delay(void **state)
{
    enum { KIND = 0, SLOW_MS = 1000, PAUSE_MS = 1000 };

    (void)state;
    struct km_hedging hedging;

    km_hedging_init(&hedging);
    km_hedging_note_slow(&hedging, KIND, SLOW_MS);

    /* The client was waiting for this reply, not idle, so the long delay stays. */
    manual_clock_advance(SLOW_MS);
    km_hedging_record(&hedging, KIND, SLOW_MS);
    assert_true(km_hedging_delay_ms(&hedging, KIND, KM_HEDGING_LOCAL) > SLOW_MS);

    manual_clock_advance(PAUSE_MS + SLOW_MS);
    km_hedging_record(&hedging, KIND, SLOW_MS);
    assert_int_equal(km_hedging_delay_ms(&hedging, KIND, KM_HEDGING_LOCAL), HEDGE_USE_MS);
}

static void a_server_that_drops_a_handshake_is_not_redialed_at_once(void **state)
{
    (void)state;
    struct net_server server;
    int listener = net_start_stopped(&server, "a");
    struct call call = {.client = net_client_with_timeout("app", &server, 1, CALL_TIMEOUT_MS)};

    call_start(&call);
    close(accept(listener, NULL, NULL));
    assert_not_dialed(listener);

    assert_int_equal(call_expire(&call), KM_ERR_TIMEOUT);
    km_client_free(call.client);
    close(listener);
}

static void a_dropped_handshake_is_repeated_after_half_of_the_remaining_time(void **state)
{
    enum { LEFT_MS = 200 }; /* less than the shortest back-off (common/client/connector.c) */

    (void)state;
    struct net_server server;
    int listener = net_start_stopped(&server, "a");
    struct call call = {.client = net_client_with_timeout("app", &server, 1, CALL_TIMEOUT_MS)};

    /* The first dial times out, which causes no back-off. */
    call_start(&call);
    int fd = accept(listener, NULL, NULL);
    net_wait_for_client_hello(fd);
    manual_clock_advance(CALL_TIMEOUT_MS - LEFT_MS);

    net_drop_handshake(listener);
    manual_clock_advance(LEFT_MS / 2);
    net_wait_for_connection(listener);

    assert_int_equal(call_expire(&call), KM_ERR_TIMEOUT);
    km_client_free(call.client);
    close(fd);
    close(listener);
}

static void a_failure_does_not_shorten_the_avoidance_of_a_server(void **state)
{
    (void)state;
    struct net_server servers[] = {{.name = "a", .port = 1}, {.name = "b", .port = 2}};
    struct km_client *client = net_client_with_timeout("app", servers, 2, CALL_TIMEOUT_MS);
    unsigned order[KM_SERVERS_MAX];

    km_pool_avoid(client->pool, 0, 3600 * 1000);
    km_pool_note_unreachable(client->pool, 0);
    manual_clock_advance(60 * 1000);

    assert_int_equal(km_pool_order(client->pool, false /* needs_hsm */, 0, 0, order), 2);
    assert_int_equal(order[1], 0);
    km_client_free(client);
}

static void a_slow_write_is_hedged(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS);
    struct call call = {.client = client};

    Kmw__Change change = KMW__CHANGE__INIT;

    call.change = &change;
    servers[0].holds_replies = true;
    call_start(&call);
    WAIT_UNTIL(servers[0].n_late == 1);
    manual_clock_advance(HEDGE_CHANGE_MS);
    assert_int_equal(call_finish(&call), KM_OK);

    km_client_free(client);
    net_stop_three(servers);
}

/* Simulates a stopped leader: the other server has no lease at first, and later obtains one. */
static void a_server_that_declined_is_retried_while_another_hangs(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client("app", servers, 2);
    struct call call = {.client = client};

    servers[0].verdict = KMW__REPLY__VERDICT__RETRY_OTHER;
    servers[1].holds_replies = true;
    call_start(&call);
    WAIT_UNTIL(servers[1].n_late == 1);

    servers[0].verdict = KMW__REPLY__VERDICT__ANSWER;
    manual_clock_advance(HEDGE_USE_MS);
    assert_int_equal(call_finish(&call), KM_OK);
    assert_int_equal(servers[0].n_calls, 2);

    km_client_free(client);
    net_stop_three(servers);
}

static void listing_hsm_mechanisms_fails_fast_without_an_hsm(void **state)
{
    (void)state;
    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;
    struct net_server servers[3];

    net_start_three(servers);
    struct km_client *client = net_client("app", servers, 3);
    net_server_stop(&servers[2]);

    for (int i = 0; i < 2; i++) {
        servers[i].verdict = KMW__REPLY__VERDICT__RETRY_OTHER;
        servers[i].lacks_hsm = true;
    }

    list.hsm_mechanisms = request.needs_hsm = true;
    request.op_case = KMW__REQUEST__OP_TOKEN_LIST;
    request.token_list = &list;
    assert_int_equal(km_client_call(client, &request, true, &reply), KM_ERR_NET);
    assert_int_equal(servers[0].n_calls + servers[1].n_calls, 2);
    km_client_free(client);
    net_server_stop(&servers[0]);
    net_server_stop(&servers[1]);
}

static void use_hsm_key(struct km_client *client, uint8_t first_byte)
{
    uint8_t id[16] = {first_byte};
    Kmw__Key key = KMW__KEY__INIT;
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;

    key.id = (ProtobufCBinaryData){sizeof(id), id};
    use.key = &key;
    request.op_case = KMW__REQUEST__OP_USE;
    request.use = &use;
    request.needs_hsm = true;
    assert_int_equal(km_client_call(client, &request, true, &reply), KM_OK);
    kmw__reply__free_unpacked(reply, NULL);
}

static void a_server_that_lacks_one_key_is_skipped_for_that_key_only(void **state)
{
    struct net_server servers[3];

    (void)state;

    net_start_three(servers);
    struct km_client *client = net_client("app", servers, 3);
    servers[0].missing_key = 1;

    for (int i = 0; i < 10; i++) {
        use_hsm_key(client, 1);
        use_hsm_key(client, 2);
    }

    assert_int_equal(servers[0].n_calls, 11);
    assert_int_equal(total_calls(servers), 21);

    /* The key is copied to the nearest server. */
    servers[0].missing_key = 0;
    manual_clock_advance(10000);
    use_hsm_key(client, 1);
    assert_int_equal(servers[0].n_calls, 12);

    km_client_free(client);
    net_stop_three(servers);
}

static void hedging_stays_within_its_budget(void **state)
{
    enum { CALLS = 3000 };
    (void)state;

    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client("app", servers, 3);
    for (int i = 0; i < CALLS; i++)
        assert_int_equal(net_random(client, 32), KM_OK);

    int n = total_calls(servers);
    print_message("   %d requests for %d calls\n", n, CALLS);
    assert_in_range(n, CALLS, CALLS + CALLS / KM_HEDGING_BUDGET + 256);
    km_client_free(client);
    net_stop_three(servers);
}

/* A request with its own long timeout is expected to be slow and must not be duplicated. */
static void a_request_with_a_long_timeout_is_not_hedged(void **state)
{
    (void)state;
    struct net_server servers[3];
    net_start_three(servers);

    struct km_client *client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS);
    struct call call = {.client = client};

    call.timeout_ms = UINT32_MAX;
    servers[0].delay_ms = CALL_TIMEOUT_MS * 3 / 4; /* longer than the usual attempt timeout */
    call_start(&call);
    WAIT_UNTIL(servers[0].n_calls == 1);
    manual_clock_advance(servers[0].delay_ms);
    assert_int_equal(call_finish(&call), KM_OK);
    assert_int_equal(servers[1].n_calls + servers[2].n_calls, 0);

    km_client_free(client);
    net_stop_three(servers);
}

static int n_sockets(void)
{
    int n = 0;
    char path[300];
    struct stat st;
    DIR *dir = opendir("/proc/self/fd");

    for (struct dirent *entry; (entry = readdir(dir)) != NULL;) {
        snprintf(path, sizeof(path), "/proc/self/fd/%s", entry->d_name);
        n += stat(path, &st) == 0 && S_ISSOCK(st.st_mode);
    }

    closedir(dir);
    return n;
}

/* Runs `what` in a child process. Returns true if the child exited with status 0. */
static bool in_child(struct km_client *client, int (*what)(struct km_client *))
{
    int status;
    pid_t pid = fork();

    if (pid == 0) {
        alarm(WAIT_TIMEOUT_S);
        _exit(what(client));
    }

    assert_int_equal(waitpid(pid, &status, 0), pid);
    if (status != 0)
        print_message("   the child's status: 0x%x\n", (unsigned)status);
    return WIFEXITED(status) && WEXITSTATUS(status) == 0;
}

static int child_calls(struct km_client *client)
{
    int before = n_sockets();
    if (net_random(client, 32) != KM_OK)
        return 1;
    if (n_sockets() != before) /* one inherited socket closed, one new socket opened */
        return 2;
    if (client->index != 42)
        return 3;

    return 0;
}

static int child_disconnects(struct km_client *client)
{
    int before = n_sockets();

    km_client_disconnect(client);
    if (n_sockets() != before - 1)
        return 1;

    return net_random(client, 32) == KM_OK ? 0 : 2;
}

static int child_frees(struct km_client *client)
{
    km_client_free(client);
    return 0;
}

static int child_of_child(struct km_client *client)
{
    if (net_random(client, 32) != KM_OK)
        return 1;
    return in_child(client, child_calls) && net_random(client, 32) == KM_OK ? 0 : 2;
}

static int child_without_key_file(struct km_client *client)
{
    char path[160];
    char moved[200];

    pki_path(&net_fixture.pki, "app", "key", path);
    snprintf(moved, sizeof(moved), "%s.away", path);
    if (rename(path, moved) != 0)
        return 1;

    km_client_disconnect(client);
    int rc = net_random(client, 32) == KM_OK ? 0 : 2;
    return rename(moved, path) == 0 ? rc : 3;
}

static void a_child_uses_the_client_without_disturbing_the_parent(void **state)
{
    (void)state;
    static int (*const what[])(struct km_client *) = {child_calls, child_disconnects, child_frees,
                                                      child_of_child, child_without_key_file};
    struct net_server server;
    struct km_client_listener_counts before;
    struct km_client_listener_counts after;

    net_server_start(&server, "a", net_free_port());
    struct km_client *client = net_client("app", &server, 1);
    for (size_t i = 0; i < sizeof(what) / sizeof(what[0]); i++) {
        assert_int_equal(net_random(client, 32), KM_OK);
        assert_true(in_child(client, what[i]));
        km_client_listener_counts(server.listener, &before);
        assert_int_equal(net_random(client, 32), KM_OK);
        km_client_listener_counts(server.listener, &after);
        assert_int_equal(after.accepted, before.accepted); /* on the connection it had */
        assert_int_equal(after.malformed, 0);
    }

    km_client_free(client);
    net_server_stop(&server);
}

static atomic_bool should_stop;

static void *caller(void *client)
{
    while (!atomic_load(&should_stop))
        assert_int_equal(net_random(client, 32), KM_OK);
    return NULL;
}

#ifdef __SANITIZE_THREAD__
#define N_THREADS 6 /* handshakes are much slower under TSan */
#else
#define N_THREADS 16
#endif

static void many_threads_share_a_client(void **state)
{
    (void)state;
    pthread_t threads[N_THREADS];
    struct net_server servers[3];
    struct km_client_listener_counts counts;

    net_start_three(servers);
    struct km_client *client = net_client("app", servers, 3);
    atomic_store(&should_stop, false);

    for (int i = 0; i < N_THREADS; i++)
        pthread_create(&threads[i], NULL, caller, client);

    for (int i = 0; i < 10; i++) {
        int target = total_calls(servers) + 200;
        WAIT_UNTIL(total_calls(servers) >= target);
        manual_clock_advance(50);
        if (i % 3 == 1)
            km_client_disconnect(client);
        servers[0].verdict =
            i % 2 == 0 ? KMW__REPLY__VERDICT__RETRY_OTHER : KMW__REPLY__VERDICT__ANSWER;
    }

    atomic_store(&should_stop, true);
    for (int i = 0; i < N_THREADS; i++)
        pthread_join(threads[i], NULL);
    km_client_listener_counts(servers[0].listener, &counts);
    assert_true(counts.accepted <= N_THREADS * 15); /* at most one per clock step and disconnect */
    km_client_free(client);
    net_stop_three(servers);
}

static void a_renewed_certificate_is_loaded_and_a_broken_one_is_ignored(void **state)
{
    (void)state;
    struct net_server server;
    char path[160];
    char key[160];

    pki_issue(&net_fixture.pki, "renew", "spiffe://c1/client/first", 10);
    net_server_start(&server, "a", net_free_port());

    struct km_client *client = net_client("renew", &server, 1);
    assert_int_equal(net_random(client, 32), KM_OK);
    net_assert_identity(&server, "spiffe://c1/client/first");

    pki_issue(&net_fixture.pki, "renew", "spiffe://c1/client/second", 10);
    km_client_disconnect(client);
    server.n_calls = 0;
    assert_int_equal(net_random(client, 32), KM_OK);
    net_assert_identity(&server, "spiffe://c1/client/first");

    km_client_reload_certificates(client, true /* may_change_identity */);
    server.n_calls = 0;
    assert_int_equal(net_random(client, 32), KM_OK);
    net_assert_identity(&server, "spiffe://c1/client/second");

    assert_int_equal(truncate(pki_path(&net_fixture.pki, "renew", "crt", path), 100), 0);
    assert_int_equal(chmod(pki_path(&net_fixture.pki, "renew", "key", key), 0644), 0);
    km_client_disconnect(client);
    server.n_calls = 0;
    assert_int_equal(net_random(client, 32), KM_OK);
    net_assert_identity(&server, "spiffe://c1/client/second");
    km_client_free(client);
    net_server_stop(&server);
}

static void another_servers_certificate_at_an_address_is_refused(void **state)
{
    (void)state;
    struct net_server server;
    net_server_start(&server, "b", net_free_port());
    strcpy(server.name, "a"); /* the name that the client expects */

    struct km_client *client = net_client("app", &server, 1);
    assert_int_equal(net_random(client, 32), KM_ERR_TLS);
    assert_int_equal(server.n_calls, 0);
    km_client_free(client);
    net_server_stop(&server);
}

static const char good_conf[] =
    "cluster = c1\nzone = a\ncertificate = app.crt\nkey = app.key\nca = ca.crt\n"
    "[servers]\na = a 127.0.0.1:7101\nb = b [::1]:7102\n";

static enum km_err read_conf(const char *text, struct km_client_conf *ret, struct km_error *error)
{
    char path[160];
    FILE *f = fopen(pki_path(&net_fixture.pki, "client", "conf", path), "w");

    fputs(text, f);
    fclose(f);
    return km_client_conf_read(path, ret, error);
}

static void client_conf_is_parsed_and_errors_name_the_file(void **state)
{
    (void)state;
    struct km_client_conf conf;
    struct km_error error = {0};
    assert_int_equal(read_conf(good_conf, &conf, &error), KM_OK);
    assert_int_equal(conf.n_servers, 2);
    assert_string_equal(conf.servers[1].address, "[::1]:7102");
    assert_string_equal(conf.servers[1].zone, "b");
    assert_int_equal(conf.timeout_ms, KM_CLIENT_TIMEOUT_MS);
    assert_int_equal(conf.connect_timeout_ms, 3000);
    assert_int_equal(conf.attempt_timeout_ms, 3000);
    assert_string_equal(conf.log, "stderr");
    km_client_conf_fini(&conf);
    km_client_conf_fini(&conf);

    static const char *const bad[] = {
        "cluster = c1\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\n[servers]\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\n[servers]\na = 127.0.0.1:7101\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\n[servers]\na = a 127.0.0.1\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\n[servers]\na = a 127.0.0.1:99999\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\n[servers]\nA = a 127.0.0.1:7101\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\ncolour = red\n[servers]\na = a "
        "127.0.0.1:7101\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\ntimeout_ms = soon\n[servers]\na = a "
        "127.0.0.1:7101\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\nhistory = 5c0e7d1a9b3f42e\n[servers]\n"
        "a = a 127.0.0.1:7101\n",
        "cluster = c1\ncertificate = x\nkey = x\nca = x\nhistory = xc0e7d1a9b3f42e6\n[servers]\n"
        "a = a 127.0.0.1:7101\n",
    };
    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++) {
        error.cause[0] = '\0';
        assert_int_equal(read_conf(bad[i], &conf, &error), KM_ERR_CONF);
        print_message("   %s\n", KM_ERROR_TEXT(&error));
        assert_non_null(strstr(KM_ERROR_TEXT(&error), "client.conf"));
    }
}

/* A suppression (tests/tsan.supp) matches the earlier access only while its stack is in that
 * thread's history. Other tests keep the default, because they measure their memory. */
__attribute__((visibility("default"))) const char *__tsan_default_options(void);

const char *__tsan_default_options(void)
{
    return "history_size=5";
}

int main(void)
{
    signal(SIGPIPE, SIG_DFL); /* as in an application, a SIGPIPE would be fatal */
    const struct CMUnitTest tests[] = {
        MANUAL_CLOCK_TEST(the_local_zone_is_preferred_and_others_are_the_fallback),
        MANUAL_CLOCK_TEST(an_unknown_verdict_leaves_the_outcome_open),
        MANUAL_CLOCK_TEST(calls_fail_over_and_time_out_only_if_all_servers_are_down),
        MANUAL_CLOCK_TEST(error_logging_is_rate_limited),
        MANUAL_CLOCK_TEST(a_stalled_handshake_starts_a_parallel_connection),
        MANUAL_CLOCK_TEST(the_tls_handshake_starts_before_the_server_greets),
        MANUAL_CLOCK_TEST(a_slow_server_is_hedged_then_avoided_then_used_again),
        MANUAL_CLOCK_TEST(the_losing_reply_of_a_hedged_request_is_wiped),
        MANUAL_CLOCK_TEST(a_late_reply_is_accepted_while_the_hedge_connects),
        MANUAL_CLOCK_TEST(a_futile_hedge_is_not_repeated),
        MANUAL_CLOCK_TEST(a_slow_reply_after_a_pause_does_not_restore_the_long_hedging_delay),
        MANUAL_CLOCK_TEST(a_server_that_drops_a_handshake_is_not_redialed_at_once),
        MANUAL_CLOCK_TEST(a_dropped_handshake_is_repeated_after_half_of_the_remaining_time),
        MANUAL_CLOCK_TEST(a_failure_does_not_shorten_the_avoidance_of_a_server),
        MANUAL_CLOCK_TEST(a_slow_write_is_hedged),
        MANUAL_CLOCK_TEST(a_server_that_declined_is_retried_while_another_hangs),
        MANUAL_CLOCK_TEST(listing_hsm_mechanisms_fails_fast_without_an_hsm),
        MANUAL_CLOCK_TEST(a_server_that_lacks_one_key_is_skipped_for_that_key_only),
        cmocka_unit_test(hedging_stays_within_its_budget),
        MANUAL_CLOCK_TEST(a_request_with_a_long_timeout_is_not_hedged),
        MANUAL_CLOCK_TEST(a_child_uses_the_client_without_disturbing_the_parent),
        MANUAL_CLOCK_TEST(many_threads_share_a_client),
        MANUAL_CLOCK_TEST(a_renewed_certificate_is_loaded_and_a_broken_one_is_ignored),
        MANUAL_CLOCK_TEST(another_servers_certificate_at_an_address_is_refused),
        cmocka_unit_test(client_conf_is_parsed_and_errors_name_the_file),
    };
    return cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);
}
