/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of the cluster client on faulty networks: dropped connections, host names that change or
 * have several addresses, and a silent name server. The client's timeouts are too long to help. The
 * tests of host names need their own /etc/hosts, and are skipped without root.
 */
#define _GNU_SOURCE /* unshare */
#include "tests/unit/unit.h"

#include "common/client/resolver.h"
#include "tests/unit/net_fixture.h"

#include <netdb.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <resolv.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mount.h>

enum { N_SERVERS = 3, N_THREADS = 4, FDS_MAX = 1024 };

static bool has_own_network;
static struct net_server servers[N_SERVERS];
static struct km_client *client;

static int start_test(void **state)
{
    (void)state;
    alarm(WAIT_TIMEOUT_S);
    return 0;
}

static int end_test(void **state)
{
    (void)state;
    km_client_free(client);
    client = NULL;

    for (int i = 0; i < N_SERVERS; i++)
        if (servers[i].listener)
            net_server_stop(&servers[i]);
    return 0;
}

#define TEST(test) cmocka_unit_test_setup_teardown(test, start_test, end_test)

/* Starts server `i`, named a, b or c. Clients look for it at `known_as`. */
static void start_server(int i, const char *host, int port, const char *known_as)
{
    char name[] = {(char)('a' + i), '\0'};

    net_server_start_at(&servers[i], name, host, port);
    snprintf(servers[i].host, sizeof(servers[i].host), "%s", known_as);
}

/* Returns a socket that is bound to the address and never replies. */
static int open_silent(const char *host, int port, int type)
{
    struct addrinfo hints = {.ai_socktype = type, .ai_flags = AI_NUMERICHOST};
    struct addrinfo *found;
    char service[8];

    snprintf(service, sizeof(service), "%d", port);
    assert_int_equal(getaddrinfo(host, service, &hints, &found), 0);

    int fd = socket(found->ai_family, type, 0);
    assert_int_equal(setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)), 0);
    assert_int_equal(bind(fd, found->ai_addr, found->ai_addrlen), 0);
    assert_true(type == SOCK_DGRAM || listen(fd, 100) == 0);
    freeaddrinfo(found);
    return fd;
}

static bool is_readable(int fd)
{
    return poll(&(struct pollfd){.fd = fd, .events = POLLIN}, 1, 0) == 1;
}

static bool call_succeeds(void)
{
    assert_int_equal(net_random(client, 32), KM_OK);
    return true;
}

/* --- dropped connections --- */

/* A request with its own timeout is not hedged. */
static void *call_without_hedging(void *arg)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Random random = KMW__RANDOM__INIT;
    Kmw__Reply *reply = NULL;

    request.op_case = KMW__REQUEST__OP_RANDOM;
    request.random = &random;
    request.timeout_ms = WAIT_TIMEOUT_MS;
    assert_int_equal(km_client_call(client, &request, true /* retryable */, &reply), KM_OK);
    kmw__reply__free_unpacked(reply, NULL);
    return arg;
}

/* Leaves the client with at least N_THREADS idle connections to `target`. */
static void fill_pool(struct net_server *target)
{
    pthread_t threads[N_THREADS];

    for (int i = 0; i < N_SERVERS; i++)
        servers[i].verdict = KMW__REPLY__VERDICT__RETRY_OTHER;
    target->holds_replies = true;

    for (int i = 0; i < N_THREADS; i++)
        assert_int_equal(pthread_create(&threads[i], NULL, call_without_hedging, NULL), 0);
    WAIT_UNTIL(target->n_late == N_THREADS);

    for (int i = 0; i < N_SERVERS; i++)
        servers[i].verdict = KMW__REPLY__VERDICT__ANSWER;
    target->holds_replies = false;

    for (int i = 0; i < N_THREADS; i++)
        pthread_join(threads[i], NULL);
    WAIT_UNTIL(target->n_late == 0);
}

static bool is_connected_to(int fd, const struct net_server *server)
{
    union km_address peer = {0};
    socklen_t len = sizeof(peer);

    return getpeername(fd, &peer.any, &len) == 0 && peer.any.sa_family == AF_INET &&
           ntohs(peer.ipv4.sin_port) == server->port;
}

/* Makes the open connections to `server` lose every packet, as when a firewall forgets them. It
 * demands a TTL that no packet has, because some kernels allow a socket filter only to root. */
static void drop_connections(const struct net_server *server)
{
    const int ttl = 255;
    int n_dropped = 0;

    for (int fd = 0; fd < FDS_MAX; fd++)
        if (is_connected_to(fd, server))
            n_dropped += setsockopt(fd, IPPROTO_IP, IP_MINTTL, &ttl, sizeof(ttl)) == 0;
    assert_true(n_dropped >= N_THREADS);
}

static void start_with_full_pool(void)
{
    for (int i = 0; i < N_SERVERS; i++)
        start_server(i, "127.0.0.1", net_free_port(), "127.0.0.1");

    client = net_client("app", servers, N_SERVERS);
    for (int i = 0; i < N_SERVERS; i++)
        fill_pool(&servers[i]);
}

static void a_call_succeeds_after_all_connections_were_dropped(void **state)
{
    (void)state;
    start_with_full_pool();

    for (int i = 0; i < N_SERVERS; i++)
        drop_connections(&servers[i]);
    assert_true(call_succeeds());
}

static void a_slow_change_succeeds_after_all_connections_were_dropped(void **state)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__KeyGenerate generate = KMW__KEY_GENERATE__INIT;
    Kmw__Change change = KMW__CHANGE__INIT;
    Kmw__Reply *reply = NULL;

    (void)state;
    start_with_full_pool();

    for (int i = 0; i < N_SERVERS; i++)
        drop_connections(&servers[i]);

    request.op_case = KMW__REQUEST__OP_KEY_GENERATE;
    request.key_generate = &generate;
    request.change = &change;
    assert_int_equal(km_client_call(client, &request, true /* retryable */, &reply), KM_OK);
    kmw__reply__free_unpacked(reply, NULL);
}

static void idle_connections_send_keepalive_probes(void **state)
{
    int fd = 0;
    int is_on = 0;
    int idle_s = 0;

    (void)state;
    start_server(0, "127.0.0.1", net_free_port(), "127.0.0.1");
    client = net_client("app", servers, 1);
    assert_true(call_succeeds());

    while (fd < FDS_MAX && !is_connected_to(fd, &servers[0]))
        fd++;
    assert_int_equal(getsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &is_on, &(socklen_t){4}), 0);
    assert_int_equal(getsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &idle_s, &(socklen_t){4}), 0);
    assert_true(is_on);
    assert_in_range(idle_s, 1, 60);
}

/* --- host names --- */

static void write_file(const char *path, const char *text)
{
    FILE *file = fopen(path, "w");

    assert_non_null(file);
    fputs(text, file);
    assert_int_equal(fclose(file), 0);
}

static void set_hosts(const char *text)
{
    if (!has_own_network)
        skip();
    write_file("/etc/hosts", text);
}

static void servers_may_exchange_their_addresses(void **state)
{
    (void)state;
    set_hosts("127.0.0.11 km-a\n127.0.0.12 km-b\n");
    start_server(0, "127.0.0.11", 7000, "km-a");
    start_server(1, "127.0.0.12", 7000, "km-b");
    client = net_client("app", servers, 2);
    assert_true(call_succeeds());

    net_server_stop(&servers[0]);
    net_server_stop(&servers[1]);
    set_hosts("127.0.0.12 km-a\n127.0.0.11 km-b\n");
    start_server(0, "127.0.0.12", 7000, "km-a");
    start_server(1, "127.0.0.11", 7000, "km-b");
    assert_true(call_succeeds());
}

static void the_local_server_is_found_after_it_left_a_silent_address(void **state)
{
    (void)state;
    set_hosts("127.0.0.11 km-a\n");
    start_server(0, "[::1]", 7001, "km-a");
    start_server(1, "127.0.0.1", 7002, "127.0.0.1");

    int silent = open_silent("127.0.0.11", 7001, SOCK_STREAM);
    client = net_client("app", servers, 2);
    assert_true(call_succeeds());

    set_hosts("::1 km-a\n");
    WAIT_UNTIL(call_succeeds() && servers[0].n_calls > 0);
    close(silent);
}

static void any_address_of_a_name_is_enough(void **state)
{
    static const char *const hosts[] = {"::1", "127.0.0.11", "127.0.0.12"};
    static const char *const listen_hosts[] = {"[::1]", "127.0.0.11", "127.0.0.12"};

    set_hosts("::1 km-a\n127.0.0.11 km-a\n127.0.0.12 km-a\n127.0.0.13 km-a\n");
    for (int working = 0; working < 3; working++) {
        int port = 7010 + working;
        int silent[] = {open_silent(hosts[(working + 1) % 3], port, SOCK_STREAM),
                        open_silent(hosts[(working + 2) % 3], port, SOCK_STREAM)};

        start_server(0, listen_hosts[working], port, "km-a");
        client = net_client("app", servers, 1);
        assert_true(call_succeeds());

        end_test(state);
        close(silent[0]);
        close(silent[1]);
    }
}

static void an_ipv6_literal_is_an_address(void **state)
{
    (void)state;
    set_hosts("");
    start_server(0, "[::1]", 7020, "[::1]");
    client = net_client("app", servers, 1);
    assert_true(call_succeeds());
}

static void a_name_that_was_missing_at_the_start_is_looked_up_again(void **state)
{
    (void)state;
    set_hosts("");
    start_server(0, "127.0.0.11", 7030, "km-a");
    client = net_client("app", servers, 1);

    set_hosts("127.0.0.11 km-a\n");
    assert_true(call_succeeds());
}

static void servers_fail_while_the_name_server_is_silent(void **state)
{
    (void)state;
    set_hosts("127.0.0.1 km-a km-b\n");
    start_server(0, "127.0.0.1", 7040, "km-a");
    start_server(1, "127.0.0.1", 7041, "km-b");
    client = net_client("app", servers, 2);
    assert_true(call_succeeds());

    int name_server = open_silent("127.0.0.53", 53, SOCK_DGRAM);
    set_hosts("");
    net_server_stop(&servers[0]);
    WAIT_UNTIL(call_succeeds() && is_readable(name_server));
    close(name_server);
}

static void a_client_starts_while_the_name_server_is_silent(void **state)
{
    (void)state;
    set_hosts("");
    start_server(0, "127.0.0.1", 7050, "km-a");
    start_server(1, "127.0.0.1", 7051, "127.0.0.1");

    /* The application has its own resolver settings. */
    assert_int_equal(res_init(), 0);
    _res.retrans = 29;

    int name_server = open_silent("127.0.0.53", 53, SOCK_DGRAM);
    client = net_client("app", servers, 2);
    assert_true(call_succeeds());
    assert_true(is_readable(name_server));
    assert_int_equal(_res.retrans, 29);
    close(name_server);
}

/* Gives this process its own network and an /etc in which a lookup could take 150 seconds. */
static bool isolate(void)
{
    /* The mount fails in a chroot whose root is not a mount point. */
    if (unshare(CLONE_NEWNS) != 0 || mount("none", "/", NULL, MS_REC | MS_PRIVATE, NULL) != 0 ||
        unshare(CLONE_NEWNET) != 0)
        return false;

    assert_int_equal(system("ip link set lo up"), 0);
    assert_int_equal(mount("none", "/etc", "tmpfs", 0, NULL), 0);
    write_file("/etc/nsswitch.conf", "hosts: files dns\n");
    write_file("/etc/host.conf", "multi on\n");
    write_file("/etc/resolv.conf",
               "nameserver 127.0.0.53\nsearch .\noptions timeout:30 attempts:5\n");
    return true;
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_call_succeeds_after_all_connections_were_dropped),
        TEST(a_slow_change_succeeds_after_all_connections_were_dropped),
        TEST(idle_connections_send_keepalive_probes),
        TEST(servers_may_exchange_their_addresses),
        TEST(the_local_server_is_found_after_it_left_a_silent_address),
        TEST(any_address_of_a_name_is_enough),
        TEST(an_ipv6_literal_is_an_address),
        TEST(a_name_that_was_missing_at_the_start_is_looked_up_again),
        TEST(servers_fail_while_the_name_server_is_silent),
        TEST(a_client_starts_while_the_name_server_is_silent),
    };

    has_own_network = isolate();
    return cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);
}
