/* SPDX-License-Identifier: Apache-2.0
 *
 * The client listener, with well-behaved and with hostile clients.
 */
#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <stdint.h>
#include <cmocka.h>

#include "common/client/client_private.h"
#include "server/net/listener.h"
#include "tests/unit/net_fixture.h"
#include "tests/unit/manual_clock.h"

#include <arpa/inet.h>
#include <errno.h>
#include <limits.h>
#include <nng/nng.h>
#include <nng/protocol/reqrep0/req.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
#define LARGE (1u << 20)
#else
#define LARGE (8u << 20)
#endif

static void a_request_is_answered_with_the_callers_identity(void **state)
{
    (void)state;
    struct net_server server;
    net_server_start(&server, "a", net_free_port());

    struct km_client *client = net_client("app", &server, 1);
    assert_int_equal(net_random(client, 32), KM_OK);
    net_assert_identity(&server, "spiffe://c1/client/app");
    assert_int_equal(client->index, server.index);

    struct km_client_listener_counts counts;
    km_client_listener_counts(server.listener, &counts);
    assert_int_equal(counts.authenticated, 1);
    assert_int_equal(counts.requests, 1);

    for (int i = 0; i < 100; i++)
        assert_int_equal(net_random(client, 32), KM_OK);
    km_client_listener_counts(server.listener, &counts);
    assert_int_equal(counts.accepted, 1);
    km_client_free(client);
    net_server_stop(&server);
}

static void messages_of_any_size_cross_in_both_directions(void **state)
{
    (void)state;
    struct net_server server;
    static const size_t sizes[] = {
        1, 4096, KM_PART_MAX - 100, KM_PART_MAX, KM_PART_MAX + 1, 3 * KM_PART_MAX, LARGE};
    net_server_start(&server, "a", net_free_port());

    struct km_client *client = net_client("app", &server, 1);
    for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
        assert_int_equal(net_random(client, sizes[i]), KM_OK);
        assert_int_equal(net_echo(client, sizes[i]), KM_OK);
    }

    assert_int_equal(net_echo(client, KM_MESSAGE_MAX + 1), KM_ERR_TOO_LARGE);
    assert_int_equal(net_random(client, 5), KM_OK);
    km_client_free(client);
    net_server_stop(&server);
}

static void an_answer_may_come_later_from_another_thread(void **state)
{
    (void)state;
    struct net_server server;
    net_server_start(&server, "a", net_free_port());
    server.delay_ms = 100;

    struct km_client *client = net_client("app", &server, 1);
    assert_int_equal(net_random(client, 32), KM_OK);
    km_client_free(client);
    net_server_stop(&server);
}

/* nng's own REQ socket completes the handshake and receives a large reply. */
static void an_nng_req_socket_is_served(void **state)
{
    (void)state;
    enum { LEN = 50000 };

    struct net_server server;
    struct km_channel *channel;
    nng_socket req;
    nng_msg *msg = NULL;

    char url[64];
    const uint8_t *in = NULL;
    const uint8_t *out;
    size_t in_len = 0;
    size_t out_len;
    bool is_done = false;
    bool has_more;

    net_server_start(&server, "a", net_free_port());
    snprintf(url, sizeof(url), "tcp://127.0.0.1:%d", server.port);
    assert_int_equal(nng_req0_open(&req), 0);
    assert_int_equal(nng_socket_set_ms(req, NNG_OPT_RECVTIMEO, WAIT_TIMEOUT_MS), 0);
    assert_int_equal(nng_dial(req, url, NULL, 0), 0);

    struct km_tls *tls = pki_tls(&net_fixture.pki, "app", &net_fixture.pki, false);
    assert_int_equal(km_channel_new(tls, "a", NULL, &channel), KM_OK);
    km_tls_unref(tls);

    for (;;) {
        assert_int_equal(km_channel_handshake(channel, in, in_len, &out, &out_len, &is_done),
                         KM_OK);
        if (is_done)
            break;

        nng_msg_free(msg);
        assert_int_equal(nng_msg_alloc(&msg, 0), 0);
        assert_int_equal(nng_msg_append(msg, out, out_len), 0);
        assert_int_equal(nng_sendmsg(req, msg, 0), 0);
        assert_int_equal(nng_recvmsg(req, &msg, 0), 0);
        in = nng_msg_body(msg);
        in_len = nng_msg_len(msg);
    }

    nng_msg_free(msg);
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Random random = KMW__RANDOM__INIT;
    uint8_t packed[64];

    random.len = LEN;
    request.op_case = KMW__REQUEST__OP_RANDOM;
    request.random = &random;
    assert_int_equal(km_channel_seal(channel, packed, kmw__request__pack(&request, packed), false,
                                     &out, &out_len),
                     KM_OK);
    assert_int_equal(nng_msg_alloc(&msg, 0), 0);
    assert_int_equal(nng_msg_append(msg, out, out_len), 0);
    assert_int_equal(nng_sendmsg(req, msg, 0), 0);
    assert_int_equal(nng_recvmsg(req, &msg, 0), 0);
    assert_int_equal(
        km_channel_open(channel, nng_msg_body(msg), nng_msg_len(msg), &in, &in_len, &has_more),
        KM_OK);
    assert_true(in_len > LEN && in_len < LEN + 64);
    nng_msg_free(msg);
    km_channel_free(channel);
    nng_close(req);
    net_server_stop(&server);
}

/* Waits until the server closes the connection, then closes `fd`. */
static void wait_until_closed(int fd)
{
    uint8_t sink[4096];
    ssize_t n;

    while ((n = recv(fd, sink, sizeof(sink), 0)) > 0)
        ;
    if (n < 0)
        assert_int_equal(errno, ECONNRESET);
    close(fd);
}

/* The server must close a connection that sends these bytes, without waiting for a timeout. */
static void expect_closed(const struct net_server *server, const void *bytes, size_t len)
{
    int fd = net_connect(server->port, 0);

    assert_int_equal(send(fd, bytes, len, MSG_NOSIGNAL), len);
    wait_until_closed(fd);
}

static struct km_client_listener_counts counts_of(const struct net_server *server)
{
    struct km_client_listener_counts counts;

    km_client_listener_counts(server->listener, &counts);
    return counts;
}

/* Advances the clock until `n` connections were closed for a timeout or a limit. */
static void expire_handshakes(const struct net_server *server, uint64_t n)
{
    while (counts_of(server).timed_out + counts_of(server).refused_limit < n) {
        manual_clock_advance(WAIT_TIMEOUT_MS);
        usleep(100000);
    }
}

#define GREETING "\0SP\0\0\x30\0\0"

static void garbage_at_the_port_closes_that_connection_only(void **state)
{
    (void)state;
    struct net_server server;
    net_server_start(&server, "a", net_free_port());

    struct km_client *client = net_client("app", &server, 1);
    assert_int_equal(net_random(client, 32), KM_OK);
    expect_closed(&server, "GET / HTTP/1.1\r\n\r\n", 18);
    expect_closed(&server, GREETING "\0\0\0\0\0\0\x50\0", 16); /* too large for a first one */
    expect_closed(&server, GREETING "\xff\xff\xff\xff\xff\xff\xff\xff", 16);
    expect_closed(&server, GREETING "\0\0\0\0\0\0\0\2xx", 18);           /* no request id */
    expect_closed(&server, GREETING "\0\0\0\0\0\0\0\5\x80\0\0\1\1", 21); /* an empty handshake */
    expect_closed(&server, GREETING "\0\0\0\0\0\0\0\x0d\x80\0\0\1\1KMT\1oops", 29);

    /* an unknown frame version */
    expect_closed(&server, GREETING "\0\0\0\0\0\0\0\x0d\x80\0\0\1\1KMT\x02oops", 29);

    /* data before the handshake */
    expect_closed(&server, GREETING "\0\0\0\0\0\0\0\x09\x80\0\0\1\2data", 25);
    assert_int_equal(net_random(client, 32), KM_OK);
    WAIT_UNTIL(counts_of(&server).malformed == 8);
    WAIT_UNTIL(counts_of(&server).unauthenticated_now == 0);
    assert_int_equal(counts_of(&server).authenticated, 1);

    /* A truncated message is ended by the handshake timeout. */
    int fd = net_connect(server.port, 0 /* host */);
    assert_int_equal(send(fd, GREETING "\0\0\0\0\0\0\x40\0\x80\0\0\1\1KMT", 24, MSG_NOSIGNAL), 24);
    expire_handshakes(&server, 1);
    wait_until_closed(fd);
    assert_int_equal(counts_of(&server).timed_out, 1);

    km_client_free(client);
    net_server_stop(&server);
}

static void a_second_message_before_the_answer_closes_the_pipe(void **state)
{
    (void)state;
    struct net_server server;
    struct km_client_listener_counts counts;
    net_server_start(&server, "a", net_free_port());

    /* Before the handshake: many messages in one write. */
    uint8_t bytes[8 + 50 * 21];
    memcpy(bytes, GREETING, 8);

    for (int i = 0; i < 50; i++)
        memcpy(bytes + 8 + 21 * i, "\0\0\0\0\0\0\0\x0d\x80\0\0\1\1KMT\1oops", 21);
    expect_closed(&server, bytes, sizeof(bytes));

    /* After the handshake: a second request while the first is in progress, or right behind it. */
    server.holds_replies = true;

    struct net_raw raw;
    for (uint64_t i = 0; i < 2; i++) {
        net_raw_open(&raw, "app", "a", server.port);
        net_raw_send(&raw, "first", 5);
        WAIT_UNTIL(counts_of(&server).requests > 0);
        net_raw_send(&raw, "second", 6);
        assert_true(net_raw_is_closed(&raw, WAIT_TIMEOUT_MS));
        net_raw_close(&raw);
        WAIT_UNTIL(counts_of(&server).malformed >= i + 2);
        counts = counts_of(&server);
        assert_true(counts.requests >= 1 && counts.requests <= i + 1);
        assert_int_equal(counts.malformed, i + 2);
    }

    server.holds_replies = false;
    struct km_client *client = net_client("app", &server, 1);
    assert_int_equal(net_random(client, 32), KM_OK);
    km_client_free(client);
    net_server_stop(&server);
}

static long resident_kib(void)
{
    long pages = 0;
    FILE *f = fopen("/proc/self/statm", "r");

    assert_int_equal(fscanf(f, "%*d %ld", &pages), 1);
    fclose(f);
    return pages * (sysconf(_SC_PAGESIZE) / 1024);
}

/* Most come from the legitimate client's address, and half announce a large message. */
static void clients_are_served_during_a_thousand_silent_connections(void **state)
{
    (void)state;
    enum { N = 1000 };

    static int fds[N];
    struct net_server server;
    struct km_client_listener_counts counts;
    struct rlimit limit = {8192, 8192};
    struct rlimit old;

    getrlimit(RLIMIT_NOFILE, &old);
    if (limit.rlim_max > old.rlim_max)
        limit = (struct rlimit){old.rlim_max, old.rlim_max};
    setrlimit(RLIMIT_NOFILE, &limit);
    net_server_start_limited(&server, "a", net_free_port(), 64, KM_CLIENT_BUFFER_BYTES);

    struct km_client *client = net_client("app", &server, 1);
    assert_int_equal(net_random(client, 32), KM_OK);

    long before = resident_kib();
    long peak = 0;
    unsigned worst = 0;

    for (int i = 0; i < N; i++) {
        fds[i] = net_connect(server.port, i % 3 == 0);
        if (i % 2 == 0)
            assert_int_equal(send(fds[i], GREETING "\0\0\0\0\0\0\x40\0", 16, MSG_NOSIGNAL), 16);
        else
            assert_int_equal(send(fds[i], GREETING, 8, MSG_NOSIGNAL), 8);
        if (i % 50 == 0) {
            struct km_client *fresh = net_client("app", &server, 1);
            assert_int_equal(net_random(fresh, 32), KM_OK);  /* a new client */
            assert_int_equal(net_random(client, 32), KM_OK); /* an existing client */
            km_client_free(fresh);
            km_client_listener_counts(server.listener, &counts);
            worst =
                counts.unauthenticated_now > worst ? (unsigned)counts.unauthenticated_now : worst;
            peak = resident_kib() > peak ? resident_kib() : peak;
        }
    }

    print_message("   at most %u unauthenticated, %ld KiB more memory, %llu evicted\n", worst,
                  peak - before, (unsigned long long)counts.refused_limit);
    assert_true(worst <= 64);
#ifndef __SANITIZE_ADDRESS__ /* ASan's quarantine keeps freed memory */
    assert_true(peak - before < 32 * 1024);
#endif
    expire_handshakes(&server, N);

    for (int i = 0; i < N; i++)
        wait_until_closed(fds[i]);
    WAIT_UNTIL(counts_of(&server).unauthenticated_now == 0);
    assert_int_equal(net_random(client, 32), KM_OK);
    km_client_free(client);
    net_server_stop(&server);
    setrlimit(RLIMIT_NOFILE, &old);
}

/* Opens `n` connections, and then sends a request on each. */
static struct net_raw *send_requests(const struct net_server *server, const char *who, int n)
{
    struct net_raw *raws = calloc((size_t)n, sizeof(*raws));

    for (int i = 0; i < n; i++)
        net_raw_open(&raws[i], who, "a", server->port);
    for (int i = 0; i < n; i++)
        net_raw_send(&raws[i], "request", 7);
    return raws;
}

static void close_all(struct net_raw *raws, int n)
{
    for (int i = 0; i < n; i++)
        net_raw_close(&raws[i]);
    free(raws);
}

static void an_identitys_backlog_is_overtaken_and_then_refused(void **state)
{
    (void)state;
    int n_threads = (int)km_listener_threads();
    int n = n_threads + 100;
    struct net_server server;

    net_server_start(&server, "a", net_free_port());
    server.n_blocking = n_threads;
    struct net_raw *flood = send_requests(&server, "app", n);
    WAIT_UNTIL(server.n_calls == n_threads);

    struct km_client *other = net_client("b", &server, 1);
    assert_int_equal(net_random(other, 32), KM_OK);
    assert_int_equal(server.n_calls, n_threads + 1);

    manual_clock_advance(2000);
    server.n_blocking = 0;
    WAIT_UNTIL(server.n_calls + (int)counts_of(&server).refused_limit == n + 1);
    assert_in_range(counts_of(&server).refused_limit, 1, 100 - 64);

    km_client_free(other);
    close_all(flood, n);
    net_server_stop(&server);
}

/* Strangers hold connections, begin messages of the largest size, and send requests that never end.
 */
static void strangers_get_none_of_the_clients_threads(void **state)
{
    (void)state;
    enum { N_SILENT = 100, N_ANONYMOUS = 32 };

    int n_threads = (int)km_listener_threads();
    struct net_raw *clients = calloc((size_t)n_threads, sizeof(*clients));
    struct net_server server;
    int silent[N_SILENT];

    net_server_start_limited(&server, "a", net_free_port(), 64, KM_CLIENT_BUFFER_BYTES);
    server.admits_anonymous = true;
    server.n_blocking = INT_MAX;
    for (int i = 0; i < n_threads; i++)
        net_raw_open(&clients[i], "app", "a", server.port);

    struct net_raw *anonymous = send_requests(&server, NULL, N_ANONYMOUS);
    for (int i = 0; i < N_SILENT; i++) {
        silent[i] = net_connect(server.port, 1 /* host */);
        assert_int_equal(send(silent[i], GREETING "\0\0\0\0\0\0\x40\0", 16, MSG_NOSIGNAL), 16);
    }

    int n_for_handshakes = (int)counts_of(&server).handshakes.n_threads;
    WAIT_UNTIL(counts_of(&server).refused_limit == N_SILENT - 64 &&
               server.n_calls >= n_for_handshakes);
    assert_int_equal(counts_of(&server).unauthenticated_now, 64 + N_ANONYMOUS);
    assert_int_equal(server.n_calls, n_for_handshakes);

    for (int i = 0; i < n_threads; i++)
        net_raw_send(&clients[i], "request", 7);
    WAIT_UNTIL(server.n_calls == n_for_handshakes + n_threads);

    server.n_blocking = 0;
    for (int i = 0; i < N_SILENT; i++)
        close(silent[i]);
    close_all(anonymous, N_ANONYMOUS);
    close_all(clients, n_threads);
    net_server_stop(&server);
}

/* The server keeps such a connection for a moment, so that its alert arrives. */
static void failed_handshakes_count_towards_the_limit(void **state)
{
    (void)state;
    enum { N = 40 };

    static const char empty_hello[] =
        GREETING "\0\0\0\0\0\0\0\x12\x80\0\0\1\1KMT\1\x16\3\1\0\4\1\0\0\0";
    uint8_t reply[KM_SP_GREETING_LEN + KM_SP_LENGTH_LEN];
    struct net_server server;
    int fds[N];

    net_server_start_limited(&server, "a", net_free_port(), 32, KM_CLIENT_BUFFER_BYTES);
    for (int i = 0; i < N; i++) {
        fds[i] = net_connect(server.port, 0 /* host */);
        assert_true(write(fds[i], empty_hello, sizeof(empty_hello) - 1) > 0);
        assert_int_equal(recv(fds[i], reply, sizeof(reply), MSG_WAITALL), sizeof(reply));
    }

    assert_int_equal(counts_of(&server).unauthenticated_now, 32);
    WAIT_UNTIL(counts_of(&server).open_now == 32);
    assert_int_equal(counts_of(&server).requests, 0);

    for (int i = 0; i < N; i++)
        close(fds[i]);
    net_server_stop(&server);
}

static void an_abandoned_handshake_is_skipped(void **state)
{
    (void)state;
    static const char malformed[] = GREETING "\0\0\0\0\0\0\0\x0d\x80\0\0\1\1KMT\1oops";
    static const struct linger reset = {.l_onoff = 1};
    int n = (int)km_listener_threads();
    struct net_server server;

    /* Two identities occupy all I/O threads. */
    net_server_start(&server, "a", net_free_port());
    server.n_blocking = INT_MAX;
    struct net_raw *first = send_requests(&server, "app", n);
    struct net_raw *second = send_requests(&server, "b", n);
    WAIT_UNTIL(server.n_own_calls == n + (int)counts_of(&server).handshakes.n_threads);

    int fd = net_connect(server.port, 0 /* host */);
    assert_int_equal(write(fd, malformed, sizeof(malformed) - 1), sizeof(malformed) - 1);
    WAIT_UNTIL(counts_of(&server).unauthenticated_now == 1);
    assert_int_equal(setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof(reset)), 0);
    close(fd);

    server.n_blocking = 0;
    WAIT_UNTIL(counts_of(&server).unauthenticated_now == 0);
    assert_int_equal(counts_of(&server).malformed, 0);

    close_all(first, n);
    close_all(second, n);
    net_server_stop(&server);
}

static void a_refused_certificate_is_reported_and_counted(void **state)
{
    (void)state;
    struct net_server server;
    struct km_client_listener_counts counts;
    net_server_start(&server, "a", net_free_port());

    static const char *const who[] = {"foreign", "old"};
    for (int i = 0; i < 2; i++) {
        struct km_client *client = net_client(who[i], &server, 1);
        assert_int_equal(net_random(client, 32), KM_ERR_TLS);
        km_client_free(client);
    }

    WAIT_UNTIL(counts_of(&server).refused_tls >= 2);
    km_client_listener_counts(server.listener, &counts);
    assert_int_equal(counts.refused_tls, 2);
    assert_int_equal(counts.authenticated, 0);
    net_server_stop(&server);
}

static void a_client_reconnects_to_a_restarted_server(void **state)
{
    (void)state;
    struct net_server server;
    int port = net_free_port();
    net_server_start(&server, "a", port);

    struct km_client *client = net_client("app", &server, 1);
    for (int i = 0; i < 5; i++) {
        assert_int_equal(net_random(client, 32), KM_OK);
        net_server_stop(&server);
        net_server_start(&server, "a", port);
        assert_int_equal(net_random(client, 32), KM_OK);
    }

    km_client_free(client);
    net_server_stop(&server);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_request_is_answered_with_the_callers_identity),
        cmocka_unit_test(messages_of_any_size_cross_in_both_directions),
        cmocka_unit_test(an_answer_may_come_later_from_another_thread),
        cmocka_unit_test(an_nng_req_socket_is_served),
        MANUAL_CLOCK_TEST(garbage_at_the_port_closes_that_connection_only),
        MANUAL_CLOCK_TEST(a_second_message_before_the_answer_closes_the_pipe),
        MANUAL_CLOCK_TEST(clients_are_served_during_a_thousand_silent_connections),
        MANUAL_CLOCK_TEST(an_identitys_backlog_is_overtaken_and_then_refused),
        MANUAL_CLOCK_TEST(an_abandoned_handshake_is_skipped),
        MANUAL_CLOCK_TEST(a_refused_certificate_is_reported_and_counted),
        MANUAL_CLOCK_TEST(a_client_reconnects_to_a_restarted_server),
        MANUAL_CLOCK_TEST(failed_handshakes_count_towards_the_limit),
        MANUAL_CLOCK_TEST(strangers_get_none_of_the_clients_threads),
    };
    int n_failed = cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);

    if (n_failed == 0)
        nng_fini(); /* joins nng's threads, which a sanitizer could report as leaks */
    return n_failed;
}
