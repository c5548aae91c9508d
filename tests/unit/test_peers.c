/* SPDX-License-Identifier: Apache-2.0
 *
 * The links between servers, with all servers on one event loop.
 */
#define _GNU_SOURCE /* unshare */
#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <stdint.h>
#include <cmocka.h>

#include "common/wire/tls.h"
#include "server/net/peers.h"
#include "tests/unit/net_fixture.h"
#include "tests/unit/manual_clock.h"

#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>
#include <uv.h>

static struct pki pki;
static uv_loop_t loop;

/* One server's link, used as its replica would use it. */
struct node {
    struct km_link *link;
    uint64_t id;
    char name[8];
    char address[32];
    struct km_tls *server_tls;
    struct km_tls *client_tls;
    bool is_up[5];
    bool is_closed;
    unsigned n_messages;
    unsigned n_changes;
    uint64_t next[5]; /* by sender; a message starts with its 8-byte sequence number */
    bool is_out_of_order;
    bool is_damaged;
    size_t n_bytes;
};

static int setup(void **state)
{
    (void)state;
    pki_init(&pki);

    for (int i = 1; i < 5; i++) {
        char name[16];
        char uri[64];
        snprintf(name, sizeof(name), "s%d", i);
        snprintf(uri, sizeof(uri), "spiffe://c1/server/%s", name);
        pki_issue(&pki, name, uri, 10);
    }

    pki.usage = "serverAuth,clientAuth";
    pki_issue(&pki, "app", "spiffe://c1/client/s2", 10); /* a client with a member's name */
    pki.usage = NULL;
    return uv_loop_init(&loop);
}

static int teardown(void **state)
{
    (void)state;
    pki_fini(&pki);
    return uv_loop_close(&loop);
}

static void on_message(void *arg, uint64_t id, const uint8_t *data, size_t len)
{
    struct node *node = arg;
    uint64_t number;

    assert_true(len >= sizeof(number));
    memcpy(&number, data, sizeof(number));
    node->is_out_of_order |= number < node->next[id];
    node->next[id] = number + 1;

    for (size_t i = sizeof(number); i < len; i += 509)
        node->is_damaged |= data[i] != (uint8_t)(number + i);
    node->n_messages++;
    node->n_bytes += len;
}

static void on_state(void *arg, uint64_t id, bool is_up)
{
    struct node *node = arg;
    assert_true(node->is_up[id] != is_up);
    node->is_up[id] = is_up;
    node->n_changes++;
}

static const struct km_link_events events = {.on_message = on_message, .on_state = on_state};

/* Handshakes with this context occupy their thread until it is reset. */
static _Atomic(SSL_CTX *) stalled_context;
static atomic_bool has_stalled;

static void stall_handshake(const SSL *ssl, int where, int value)
{
    (void)where;
    (void)value;
    while (SSL_get_SSL_CTX(ssl) == stalled_context) {
        assert_int_not_equal(gettid(), getpid()); /* the event loop */
        has_stalled = true;
        usleep(1000);
    }
}

static bool is_stalled(void *arg)
{
    (void)arg;
    return has_stalled;
}

static void node_open(struct node *node, uint64_t id, const char *certificate, const char *address)
{
    struct km_error error = {0};

    memset(node, 0, sizeof(*node));
    node->id = id;
    snprintf(node->name, sizeof(node->name), "s%u", (unsigned)id);
    if (address != NULL)
        snprintf(node->address, sizeof(node->address), "%s", address);
    else
        snprintf(node->address, sizeof(node->address), "127.0.0.1:%d", net_free_port());

    node->server_tls = pki_tls(&pki, node->name, &pki, true);
    node->client_tls = pki_tls(&pki, certificate != NULL ? certificate : node->name, &pki, false);
    SSL_CTX_set_info_callback(node->server_tls->ctx, stall_handshake);
    SSL_CTX_set_info_callback(node->client_tls->ctx, stall_handshake);

    EVP_PKEY *member_key = EVP_PKEY_Q_keygen(NULL, NULL, "ED25519");
    assert_int_equal(km_peers_open(&loop, id, member_key, node->address, node->server_tls,
                                   node->client_tls, &node->link, &error),
                     KM_OK);
    EVP_PKEY_free(member_key);
    node->link->ops->listen(node->link, &events, node);
}

static void set_all_members(struct node *nodes, size_t n)
{
    struct km_link_member members[4];

    for (size_t i = 0; i < n; i++)
        members[i] =
            (struct km_link_member){nodes[i].id, nodes[i].name, nodes[i].address, NULL, NULL, NULL};

    for (size_t i = 0; i < n; i++)
        nodes[i].link->ops->set_members(nodes[i].link, members, n);
}

static void on_timer(uv_timer_t *timer)
{
    (void)timer;
}

/* Runs the loop until `is_true(arg)` holds, for at most `ms`. Returns whether it holds. */
static bool run_until(bool (*is_true)(void *), void *arg, int ms)
{
    uv_timer_t timer;
    uint64_t end = uv_hrtime() + (uint64_t)ms * 1000000;
    bool is_reached = is_true(arg);

    uv_timer_init(&loop, &timer);
    uv_timer_start(&timer, on_timer, 5, 5);

    while (!is_reached && uv_hrtime() < end) {
        uv_run(&loop, UV_RUN_ONCE);
        is_reached = is_true(arg);
    }

    uv_close((uv_handle_t *)&timer, NULL);
    uv_run(&loop, UV_RUN_NOWAIT);
    return is_reached;
}

static bool never(void *arg)
{
    (void)arg;
    return false;
}

static void on_closed(void *arg)
{
    *(bool *)arg = true;
}

static bool is_set(void *arg)
{
    return *(bool *)arg;
}

static bool is_clear(void *arg)
{
    return !is_set(arg);
}

static void node_close(struct node *node)
{
    km_peers_close(node->link, on_closed, &node->is_closed);
    assert_true(run_until(is_set, &node->is_closed, WAIT_TIMEOUT_MS));
    km_tls_unref(node->server_tls);
    km_tls_unref(node->client_tls);
}

static void send_one(struct node *from, uint64_t to, uint64_t number, size_t len)
{
    uint8_t *data = malloc(len);

    for (size_t i = 8; i < len; i++)
        data[i] = (uint8_t)(number + i);
    memcpy(data, &number, sizeof(number));
    from->link->ops->send(from->link, to, data, len);
}

static bool all_three_up(void *arg)
{
    struct node *nodes = arg;

    for (int i = 0; i < 3; i++)
        for (int j = 1; j <= 3; j++)
            if (j != i + 1 && !nodes[i].is_up[j])
                return false;

    return true;
}

static void open_three(struct node nodes[3])
{
    for (int i = 0; i < 3; i++)
        node_open(&nodes[i], (uint64_t)i + 1, NULL, NULL);
    set_all_members(nodes, 3);
    assert_true(run_until(all_three_up, nodes, WAIT_TIMEOUT_MS));
}

static void close_three(struct node nodes[3])
{
    for (int i = 0; i < 3; i++) {
        assert_false(nodes[i].is_out_of_order);
        assert_false(nodes[i].is_damaged);
        node_close(&nodes[i]);
    }
}

static bool have_all(void *arg)
{
    struct node *nodes = arg;
    return nodes[0].n_messages >= 2000 && nodes[1].n_messages >= 2000 &&
           nodes[2].n_messages >= 2000;
}

static void messages_arrive_whole_and_in_order_between_all(void **state)
{
    (void)state;
    static struct node nodes[3];
    open_three(nodes);

    for (unsigned k = 0; k < 1000; k++) {
        for (int i = 0; i < 3; i++)
            for (uint64_t j = 1; j <= 3; j++)
                if (j != nodes[i].id)
                    send_one(&nodes[i], j, k, 8 + (k * k) % 3000);
        if (k % 50 == 0)
            uv_run(&loop, UV_RUN_NOWAIT);
    }

    assert_true(run_until(have_all, nodes, WAIT_TIMEOUT_MS));
    close_three(nodes);
}

static bool has_three_big(void *arg)
{
    return ((struct node *)arg)->n_messages >= 3;
}

#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
#define MIB (1u << 17)
#else
#define MIB (1u << 20)
#endif

static void a_snapshot_of_many_megabytes_crosses(void **state)
{
    (void)state;
    static struct node nodes[3];
    open_three(nodes);
    send_one(&nodes[0], 2, 1, 100);
    send_one(&nodes[0], 2, 2, 20 * MIB);
    send_one(&nodes[0], 2, 3, 100);
    assert_true(run_until(has_three_big, &nodes[1], WAIT_TIMEOUT_MS));

    /* A message larger than the queue limit is sent if the queue is empty. The next one does not
     * fit and is dropped. */
    send_one(&nodes[0], 3, 1, 48 * MIB);
    send_one(&nodes[0], 3, 2, MIB);
    nodes[2].n_messages = 2;
    assert_true(run_until(has_three_big, &nodes[2], WAIT_TIMEOUT_MS));
    assert_true(nodes[0].is_up[3] && nodes[0].n_changes == 2);
    close_three(nodes);
}

static bool sees_1_down(void *arg)
{
    struct node *nodes = arg;
    return !nodes[1].is_up[1] && !nodes[2].is_up[1];
}

static bool has_message(void *arg)
{
    return ((struct node *)arg)->n_messages > 0;
}

static void a_restarted_server_is_found_again(void **state)
{
    (void)state;
    static struct node nodes[3];
    char address[32];
    open_three(nodes);

    for (int round = 0; round < 3; round++) {
        strcpy(address, nodes[0].address);
        for (int k = 0; k < 200; k++) { /* close it while messages arrive */
            send_one(&nodes[1], 1, 1000000, 64);
            send_one(&nodes[2], 1, 1000000, 64);
            uv_run(&loop, UV_RUN_NOWAIT);
        }

        node_close(&nodes[0]);
        assert_true(run_until(sees_1_down, nodes, WAIT_TIMEOUT_MS));
        for (int k = 0; k < 100; k++)
            send_one(&nodes[1], 1, 1000000, 100000); /* dropped, since the peer is down */

        node_open(&nodes[0], 1, NULL, address);
        set_all_members(nodes, 3);
        assert_true(run_until(all_three_up, nodes, WAIT_TIMEOUT_MS));
        nodes[1].next[1] = nodes[0].next[2] = 0;
        send_one(&nodes[1], 1, 7, 100);
        assert_true(run_until(has_message, &nodes[0], WAIT_TIMEOUT_MS));
        assert_int_equal(nodes[0].next[2], 8);
    }

    close_three(nodes);
}

static bool is_up_with_2(void *arg)
{
    return ((struct node *)arg)->is_up[2];
}

static void a_name_is_looked_up_and_all_its_addresses_are_tried(void **state)
{
    (void)state;
    static struct node nodes[2];
    char address[32];
    node_open(&nodes[0], 1, NULL, NULL);
    node_open(&nodes[1], 2, NULL, NULL); /* listens on 127.0.0.1 only */
    snprintf(address, sizeof(address), "localhost:%s", strchr(nodes[1].address, ':') + 1);

    struct km_link_member members[] = {{1, "s1", nodes[0].address, NULL, NULL, NULL},
                                       {2, "s2", address, NULL, NULL, NULL}};
    nodes[1].link->ops->set_members(nodes[1].link, members, 2);
    nodes[0].link->ops->set_members(nodes[0].link, members, 2);
    assert_true(run_until(is_up_with_2, &nodes[0], WAIT_TIMEOUT_MS));
    members[1].address = "no-such-server.invalid:1"; /* close during the lookup */
    nodes[0].link->ops->set_members(nodes[0].link, members, 2);
    node_close(&nodes[0]);
    node_close(&nodes[1]);
}

/* A later release negotiates another hello or frame format in this way. */
static void a_peer_that_offers_another_protocol_is_served_in_this_one(void **state)
{
    (void)state;
    static const uint8_t offer[] = "\x09keymoot/2";
    static struct node nodes[2];

    node_open(&nodes[0], 1, NULL, NULL);
    node_open(&nodes[1], 2, NULL, NULL);
    assert_int_equal(SSL_CTX_set_alpn_protos(nodes[1].client_tls->ctx, offer, sizeof(offer) - 1),
                     0);
    set_all_members(nodes, 2);

    assert_true(run_until(is_set, &nodes[1].is_up[1], WAIT_TIMEOUT_MS));
    send_one(&nodes[1], 1, 1, 100);
    assert_true(run_until(has_message, &nodes[0], WAIT_TIMEOUT_MS));

    node_close(&nodes[0]);
    node_close(&nodes[1]);
}

static void only_members_can_connect_and_send(void **state)
{
    (void)state;
    static struct node nodes[2];
    static struct node intruder;
    node_open(&nodes[0], 1, NULL, NULL);
    node_open(&nodes[1], 2, NULL, NULL);
    set_all_members(nodes, 2);

    /* A server that is not a member, a member's certificate with another id, a client with a
     * member's name, and a member's id with another server's certificate. */
    static const struct {
        uint64_t id;
        const char *certificate;
    } who[] = {{4, NULL}, {3, "s2"}, {2, "app"}, {2, "s4"}};

    for (size_t i = 0; i < sizeof(who) / sizeof(who[0]); i++) {
        node_open(&intruder, who[i].id, who[i].certificate, NULL);
        struct km_link_member victim = {1, "s1", nodes[0].address, NULL, NULL, NULL};
        intruder.link->ops->set_members(intruder.link, &victim, 1);
        for (int k = 0; k < 30; k++) {
            run_until(never, NULL, 20);
            send_one(&intruder, 1, 1, 100);
        }

        assert_false(intruder.is_up[1]);
        assert_int_equal(intruder.n_changes, 0);
        assert_int_equal(nodes[0].n_messages, 0);
        node_close(&intruder);
    }

    /* A removed member is disconnected. */
    assert_true(run_until(is_set, &nodes[1].is_up[1], WAIT_TIMEOUT_MS));
    nodes[0].n_messages = 0;
    send_one(&nodes[1], 1, 1, 100);
    assert_true(run_until(has_message, &nodes[0], WAIT_TIMEOUT_MS));

    struct km_link_member alone = {1, "s1", nodes[0].address, NULL, NULL, NULL};
    nodes[0].link->ops->set_members(nodes[0].link, &alone, 1);
    assert_true(run_until(is_clear, &nodes[1].is_up[1], WAIT_TIMEOUT_MS));
    nodes[0].n_messages = 0;

    for (int k = 0; k < 30; k++) {
        send_one(&nodes[1], 1, 2, 100);
        run_until(never, NULL, 10);
    }

    assert_int_equal(nodes[0].n_messages, 0);
    node_close(&nodes[0]);
    node_close(&nodes[1]);
}

static void unauthenticated_connections_do_not_lock_out_members(void **state)
{
    (void)state;
    enum { N = 200 };

    int fds[N];
    static struct node nodes[3];
    for (int i = 0; i < 3; i++)
        node_open(&nodes[i], (uint64_t)i + 1, NULL, NULL);

    for (int i = 0; i < N; i++) {
        fds[i] = net_connect(atoi(strchr(nodes[0].address, ':') + 1), 0 /* host */);
        assert_int_equal(
            send(fds[i],
                 i % 2 ? "\0SP\0\0\x30\0\0" : "\0SP\0\0\x30\0\0\0\0\0\0\0\0\0\7\x80\0\0\1bad",
                 i % 2 ? 8 : 23, MSG_NOSIGNAL),
            i % 2 ? 8 : 23);
    }

    set_all_members(nodes, 3);
    assert_true(run_until(all_three_up, nodes, WAIT_TIMEOUT_MS));

    for (int i = 0; i < N; i++)
        close(fds[i]);
    close_three(nodes);
}

/* Connects nodes 1 and 2. Then adds node 3, and stalls one of node 1's handshakes with it. */
static void open_with_stalled_handshake(struct node nodes[3], bool is_inbound)
{
    for (int i = 0; i < 3; i++)
        node_open(&nodes[i], (uint64_t)i + 1, NULL, NULL);

    set_all_members(nodes, 2);
    assert_true(run_until(is_set, &nodes[0].is_up[2], WAIT_TIMEOUT_MS));
    assert_true(run_until(is_set, &nodes[1].is_up[1], WAIT_TIMEOUT_MS));

    has_stalled = false;
    stalled_context = is_inbound ? nodes[0].server_tls->ctx : nodes[0].client_tls->ctx;
    set_all_members(nodes, 3);
    assert_true(run_until(is_stalled, NULL, WAIT_TIMEOUT_MS));
}

static void messages_do_not_wait_for_a_handshake_in_either_direction(void **state)
{
    (void)state;
    static struct node nodes[3];

    for (int is_inbound = 0; is_inbound < 2; is_inbound++) {
        open_with_stalled_handshake(nodes, is_inbound);
        send_one(&nodes[1], 1, 1, 100);
        assert_true(run_until(has_message, &nodes[0], WAIT_TIMEOUT_MS));

        /* The connection ends while its handshake is still computing. */
        set_all_members(nodes, 2);
        run_until(never, NULL, 20);
        stalled_context = NULL;
        close_three(nodes);
    }
}

/* Returns a connection that the node has admitted. */
static int connect_silently(const struct node *node, int host)
{
    uint8_t greeting[KM_SP_GREETING_LEN];
    int fd = net_connect(atoi(strchr(node->address, ':') + 1), host);

    assert_int_equal(recv(fd, greeting, sizeof(greeting), MSG_WAITALL), sizeof(greeting));
    return fd;
}

static void a_flood_displaces_only_its_own_connections(void **state)
{
    (void)state;
    enum { N = 200, PER_SOURCE = 16 };

    static struct node nodes[3];
    int flood[N];
    uint8_t byte;

    open_three(nodes);
    int distant_member = connect_silently(&nodes[0], 0);
    for (int i = 0; i < N; i++)
        flood[i] = connect_silently(&nodes[0], 1);

    assert_int_equal(recv(distant_member, &byte, 1, MSG_DONTWAIT), -1);
    for (int i = 0; i < N - PER_SOURCE; i++)
        assert_int_equal(recv(flood[i], &byte, 1, 0), 0);

    send_one(&nodes[1], 1, 1, 100);
    assert_true(run_until(has_message, &nodes[0], WAIT_TIMEOUT_MS));

    manual_clock_advance(6000);
    assert_int_equal(recv(flood[N - 1], &byte, 1, 0), 0);

    for (int i = 0; i < N; i++)
        close(flood[i]);
    close(distant_member);
    close_three(nodes);
}

static void a_flood_from_many_addresses_displaces_no_member(void **state)
{
    (void)state;
    enum { N = 200 };

    static struct node nodes[3];
    int flood[N];
    uint8_t byte;

    open_three(nodes);
    int distant_member = connect_silently(&nodes[0], 0);
    for (int i = 0; i < N; i++)
        flood[i] = connect_silently(&nodes[0], 1 + i);

    assert_int_equal(recv(flood[0], &byte, 1, 0), 0);
    assert_int_equal(recv(distant_member, &byte, 1, MSG_DONTWAIT), -1);

    for (int i = 0; i < N; i++)
        close(flood[i]);
    close(distant_member);
    close_three(nodes);
}

/* Enters a private network namespace in which packets can be dropped. This must happen before the
 * first thread starts, and needs root and nft. */
static bool has_own_network;
static void own_network(void)
{
    has_own_network = geteuid() == 0 && unshare(CLONE_NEWNET) == 0 &&
                      system("ip link set lo up") == 0 &&
                      system("nft add table ip cut && nft add chain ip cut in '{ type filter hook "
                             "input priority 0; }'") == 0;
}

static void a_link_comes_back_after_a_partition(void **state)
{
    (void)state;
    static struct node nodes[3];
    if (!has_own_network)
        skip();

    open_three(nodes);
    assert_int_equal(system("nft add rule ip cut in tcp dport 1-65535 drop"), 0);

    for (unsigned k = 1; nodes[0].is_up[2] || nodes[1].is_up[3]; k++) {
        assert_true(k < WAIT_TIMEOUT_MS / 25);
        send_one(&nodes[0], 2, k, 8000);
        send_one(&nodes[1], 3, k, 300);
        run_until(never, NULL, 25);
    }

    run_until(never, NULL, 2000); /* the partition outlasts some attempts to reconnect */
    assert_int_equal(system("nft flush chain ip cut in"), 0);
    assert_true(run_until(all_three_up, nodes, WAIT_TIMEOUT_MS));
    close_three(nodes);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        MANUAL_CLOCK_TEST(messages_arrive_whole_and_in_order_between_all),
        MANUAL_CLOCK_TEST(a_snapshot_of_many_megabytes_crosses),
        cmocka_unit_test(a_restarted_server_is_found_again),
        cmocka_unit_test(a_name_is_looked_up_and_all_its_addresses_are_tried),
        cmocka_unit_test(a_peer_that_offers_another_protocol_is_served_in_this_one),
        cmocka_unit_test(only_members_can_connect_and_send),
        cmocka_unit_test(unauthenticated_connections_do_not_lock_out_members),
        MANUAL_CLOCK_TEST(messages_do_not_wait_for_a_handshake_in_either_direction),
        MANUAL_CLOCK_TEST(a_flood_displaces_only_its_own_connections),
        MANUAL_CLOCK_TEST(a_flood_from_many_addresses_displaces_no_member),
        cmocka_unit_test(a_link_comes_back_after_a_partition),
    };

    own_network();
    signal(SIGPIPE, SIG_IGN);
    return cmocka_run_group_tests(tests, setup, teardown);
}
