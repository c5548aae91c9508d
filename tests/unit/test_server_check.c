/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of km_client_check_servers, which fetches revocations before a PIN is sent. The servers run
 * in this process, with a manual clock. Server a is in the client's zone, so it is asked first.
 */
#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <stdint.h>
#include <cmocka.h>

#include "common/client/client_private.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "tests/unit/manual_clock.h"
#include "tests/unit/net_fixture.h"

#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define CALL_TIMEOUT_MS 2000

/* A check on its own thread, so that the test can drive the servers and the clock meanwhile. */
struct check {
    struct km_client *client;
    bool precedes_pin; /* it may not give up */
    pthread_t thread;
    atomic_bool is_done;
};

static void *check_run(void *arg)
{
    struct check *check = arg;

    km_client_check_servers(check->client, true /* may_give_up */);
    if (check->precedes_pin && check->client->membership.checked_ms == 0)
        km_client_check_servers(check->client, false /* may_give_up */);
    check->is_done = true;
    return NULL;
}

static void check_start(struct check *check)
{
    assert_int_equal(pthread_create(&check->thread, NULL, check_run, check), 0);
}

static void check_finish(struct check *check)
{
    WAIT_UNTIL(check->is_done);
    pthread_join(check->thread, NULL);
}

/* Fills the queue of `listener`, so that the kernel ignores further connections. Returns the queued
 * connection. */
static int fill_queue(int listener)
{
    struct sockaddr_storage address;
    socklen_t len = sizeof(address);
    int fd = socket(AF_INET, SOCK_STREAM, 0);

    assert_int_equal(listen(listener, 0), 0);
    assert_int_equal(getsockname(listener, (struct sockaddr *)&address, &len), 0);
    assert_int_equal(connect(fd, (struct sockaddr *)&address, len), 0);
    net_wait_for_connection(listener);
    return fd;
}

static void the_addresses_of_replaced_servers_cost_a_check_no_timeout(void **state)
{
    (void)state;
    struct net_server servers[4];
    int reused = net_start_stopped(&servers[1], "b");
    int unreachable = net_start_stopped(&servers[2], "d");
    int filler = fill_queue(unreachable);

    net_server_start(&servers[0], "a", net_free_port());
    net_server_start(&servers[3], "c", net_free_port());
    struct check check = {.client = net_client_with_timeout("app", servers, 4, CALL_TIMEOUT_MS)};

    /* The client has discovered c from a list that lacks b and d. */
    check.client->membership.n_configured = 3;
    check.client->membership.in_file &= ~(1u << 3);
    km_pool_avoid(check.client->pool, 1, 100 * CALL_TIMEOUT_MS);
    km_pool_avoid(check.client->pool, 2, 100 * CALL_TIMEOUT_MS);

    check_start(&check);
    int probe = accept(reused, NULL, NULL);
    net_wait_for_client_hello(probe);
    manual_clock_advance(KM_DISTANT_MS);
    net_drop_handshake(reused);

    check_finish(&check);
    assert_int_equal(servers[3].n_calls, 1);

    km_client_free(check.client);
    net_server_stop(&servers[0]);
    net_server_stop(&servers[3]);
    close(probe);
    close(filler);
    close(unreachable);
    close(reused);
}

static void a_discovered_server_counts_after_one_timeout_of_a_frozen_near_one(void **state)
{
    (void)state;
    struct net_server servers[3];
    int listener = net_start_stopped(&servers[1], "b");
    int fds[2]; /* for measuring the distance, and for the query */

    net_server_start(&servers[0], "a", net_free_port());
    net_server_start(&servers[2], "c", net_free_port());
    struct check check = {.client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS)};
    check.client->membership.in_file &= ~(1u << 2);

    check_start(&check);
    for (int i = 0; i < 2; i++) {
        net_wait_for_connection(listener);
        fds[i] = accept(listener, NULL, NULL);
    }

    manual_clock_advance(CALL_TIMEOUT_MS);
    WAIT_UNTIL(net_is_dialed(listener, 0 /* within_ms */) || check.is_done);
    assert_false(net_is_dialed(listener, 0 /* within_ms */));
    check_finish(&check);
    assert_int_equal(servers[2].n_calls, 1);

    km_client_free(check.client);
    net_server_stop(&servers[0]);
    net_server_stop(&servers[2]);
    close(fds[0]);
    close(fds[1]);
    close(listener);
}

static void a_server_counts_once_although_its_entry_is_renamed_meanwhile(void **state)
{
    (void)state;
    struct net_server servers[3];

    for (int i = 0; i < 3; i++)
        net_server_start(&servers[i], i < 2 ? "a" : "b", net_free_port());
    struct check check = {.client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS)};
    struct km_pool *pool = check.client->pool;

    km_pool_avoid(pool, 2, CALL_TIMEOUT_MS);
    servers[0].holds_replies = servers[1].holds_replies = true;
    check_start(&check);
    WAIT_UNTIL(servers[0].n_calls + servers[1].n_calls == 1);

    /* A hostile list can make another thread do this. */
    unsigned asked = servers[0].n_calls == 1 ? 0 : 1;
    struct km_client_server entry = km_pool_server(pool, asked);
    strcpy(entry.name, "invented");
    assert_int_equal(km_pool_set_server(pool, asked, &entry, -1 /* configured */), KM_OK);

    servers[0].holds_replies = servers[1].holds_replies = false;
    check_finish(&check);
    assert_int_equal(servers[2].n_calls, 1);

    km_client_free(check.client);
    net_stop_three(servers);
}

/* Lets the query time out that is call number `n` of `server`, unless the check ends before it. */
static void expire_query(struct check *check, struct net_server *server, int n)
{
    WAIT_UNTIL(server->n_calls == n || check->is_done);
    manual_clock_advance(CALL_TIMEOUT_MS);
}

static void a_near_server_is_asked_although_another_delays_their_shared_query(void **state)
{
    (void)state;
    struct net_server servers[3];

    net_start_three(servers);
    struct check check = {.client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS)};
    km_pool_avoid(check.client->pool, 2, CALL_TIMEOUT_MS);
    servers[1].holds_replies = true;

    check_start(&check);
    expire_query(&check, &servers[1], 1); /* shared with c */
    expire_query(&check, &servers[1], 2);
    check_finish(&check);

    /* The answer of c made it unnecessary to ask a for endorsements. */
    assert_int_equal(servers[2].n_calls, 1);
    assert_int_equal(servers[0].n_calls, 1);

    km_client_free(check.client);
    net_stop_three(servers);
}

static void a_discovered_server_cannot_end_the_check_by_falling_silent(void **state)
{
    (void)state;
    struct net_server servers[3];

    net_start_three(servers);
    struct check check = {.client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS)};
    check.client->membership.in_file = 0;
    servers[0].holds_replies = true;
    servers[0].n_before_hold = 2; /* its list, and the request for endorsements */

    check_start(&check);
    expire_query(&check, &servers[0], 3); /* shared with b and c */
    expire_query(&check, &servers[0], 4);
    check_finish(&check);

    assert_int_equal(servers[1].n_calls, 1);
    assert_int_equal(servers[2].n_calls, 1);

    km_client_free(check.client);
    net_stop_three(servers);
}

static void a_server_cannot_end_the_check_by_delaying_the_first_query(void **state)
{
    (void)state;
    struct net_server servers[3];

    net_start_three(servers);
    struct check check = {.client = net_client_with_timeout("app", servers, 3, CALL_TIMEOUT_MS)};
    servers[0].holds_replies = true;

    check.precedes_pin = true;
    check_start(&check);

    /* The first query is shared with b and c. It travels with the handshake, and if the time ends
     * before the client has finished that, the check is repeated. */
    for (int n = 1; n <= 3; n++)
        expire_query(&check, &servers[0], n);
    check_finish(&check);

    assert_int_equal(servers[1].n_calls, 1);
    assert_int_equal(servers[2].n_calls, 1);

    km_client_free(check.client);
    net_stop_three(servers);
}

static void a_check_that_reached_nobody_is_repeated_before_a_pin(void **state)
{
    (void)state;
    Kmw__Login login = KMW__LOGIN__INIT;
    Kmw__TokenCreate create = KMW__TOKEN_CREATE__INIT;
    Kmw__PinReset reset = KMW__PIN_RESET__INIT;
    ProtobufCMessage *bodies[] = {&login.base, &create.base, &reset.base, NULL};

    for (ProtobufCMessage **body = bodies; *body; body++) {
        struct net_server servers[2] = {{.name = "a", .port = net_free_port()},
                                        {.name = "b", .port = net_free_port()}};
        struct km_client *client = net_client_with_timeout("app", servers, 2, CALL_TIMEOUT_MS);
        Kmw__Request request = km_request_of(*body);
        Kmw__Reply *reply = NULL;

        km_client_check_servers(client, true /* may_give_up */);
        net_server_start(&servers[0], "a", servers[0].port);
        net_server_start(&servers[1], "b", servers[1].port);

        assert_int_equal(km_client_call(client, &request, true /* retryable */, &reply), KM_OK);
        assert_int_equal(servers[0].n_calls + servers[1].n_calls, 2 /* lists */ + 1);

        kmw__reply__free_unpacked(reply, NULL);
        km_client_free(client);
        net_server_stop(&servers[0]);
        net_server_stop(&servers[1]);
    }
}

static void a_short_attempt_timeout_does_not_cut_off_a_slow_handshake(void **state)
{
    enum { ATTEMPT_MS = 20 };

    (void)state;
    struct net_server servers[2];
    int listener = net_start_stopped(&servers[1], "b");

    net_server_start(&servers[0], "a", net_free_port());
    struct check check = {.client = net_client_with_timeout("app", servers, 2, CALL_TIMEOUT_MS)};
    check.client->conf.attempt_timeout_ms = ATTEMPT_MS;

    check_start(&check);
    int probe = accept(listener, NULL, NULL);
    int query = accept(listener, NULL, NULL);

    /* A client that gave up on this connection would start the next query. */
    manual_clock_advance(10 * ATTEMPT_MS);
    bool has_given_up = net_is_dialed(listener, 10 * ATTEMPT_MS);

    close(listener);
    close(query);
    close(probe);
    check_finish(&check);
    assert_false(has_given_up);

    km_client_free(check.client);
    net_server_stop(&servers[0]);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        MANUAL_CLOCK_TEST(the_addresses_of_replaced_servers_cost_a_check_no_timeout),
        MANUAL_CLOCK_TEST(a_discovered_server_counts_after_one_timeout_of_a_frozen_near_one),
        MANUAL_CLOCK_TEST(a_server_counts_once_although_its_entry_is_renamed_meanwhile),
        MANUAL_CLOCK_TEST(a_near_server_is_asked_although_another_delays_their_shared_query),
        MANUAL_CLOCK_TEST(a_discovered_server_cannot_end_the_check_by_falling_silent),
        MANUAL_CLOCK_TEST(a_server_cannot_end_the_check_by_delaying_the_first_query),
        MANUAL_CLOCK_TEST(a_check_that_reached_nobody_is_repeated_before_a_pin),
        MANUAL_CLOCK_TEST(a_short_attempt_timeout_does_not_cut_off_a_slow_handshake),
    };
    return cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);
}
