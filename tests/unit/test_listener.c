/* SPDX-License-Identifier: Apache-2.0
 *
 * A listener: the order in which it handles the messages of its pipes, the threads that it uses,
 * and the TCP options of their connections.
 */
#include "tests/unit/unit.h"

#include "server/net/listener.h"
#include "tests/unit/net_fixture.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#define BURST 10
#define FLOOD 3000
#define EARLY_CLIENTS 3
#define CROWD_PIPES 15
#define BODY_MAX 4096 /* more than the buffer that a pipe starts with */

/* The bodies of the messages. */
enum { PRIORITIZED = 'p', ORDINARY = 'o', CROWD = 'c', SINGLE = 's', BLOCKING = 'b' };
enum { JOINS_GROUP = 'g', HELD = 'h' };
enum { FIRST_NUMBER = 128, N_NUMBERED = 100 };

static atomic_int n_ordinary;
static atomic_int n_prioritized;
static atomic_int n_ended;
static atomic_int n_interleaved; /* ordinary messages that were handled during the burst */
static atomic_int n_in_long_burst;

static atomic_int n_single;
static atomic_int n_crowd;
static atomic_int n_crowd_in_burst;

static atomic_bool is_blocked;
static struct km_pipe *_Atomic last_opened;
static atomic_int n_numbered;
static atomic_int n_in_order;

static atomic_int n_grouped;
static atomic_int n_held;
static atomic_int n_held_by_nng;

static atomic_bool is_memory_short;
static const char *_Atomic last_violation;

static int early_port;
static int early_clients[EARLY_CLIENTS];

/* Replaces the C library's function, so that clients connect as soon as nng listens. */
__attribute__((visibility("default"))) int listen(int fd, int backlog)
{
    int rc = (int)syscall(SYS_listen, fd, backlog);

    for (size_t i = 0; early_port != 0 && i < EARLY_CLIENTS; i++)
        early_clients[i] = net_connect(early_port, 0 /* host */);
    early_port = 0;
    return rc;
}

void *__real_realloc(void *old, size_t size);
void *__wrap_realloc(void *old, size_t size);

void *__wrap_realloc(void *old, size_t size)
{
    return is_memory_short ? NULL : __real_realloc(old, size);
}

static void *on_open(void *arg, struct km_pipe *pipe, const struct sockaddr *from)
{
    (void)arg;
    (void)from;
    last_opened = pipe;
    return pipe;
}

static void on_message(void *pipe, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len)
{
    (void)header;
    (void)len;
    if (body[0] == BLOCKING) {
        is_blocked = true;
        WAIT_UNTIL(!is_blocked);
        return;
    }

    if (body[0] == JOINS_GROUP) {
        km_pipe_set_group(pipe, "group");
        n_grouped++;
        return;
    }

    if (body[0] == HELD) {
        char thread[16];

        prctl(PR_GET_NAME, thread);
        n_held_by_nng += strcmp(thread, "test") != 0;
        n_held++;
        WAIT_UNTIL(!is_blocked);
        return;
    }

    if (body[0] >= FIRST_NUMBER) {
        n_in_order += body[0] - FIRST_NUMBER == n_numbered++;
        return;
    }

    if (body[0] == PRIORITIZED) {
        km_pipe_prioritize(pipe, true);
        n_prioritized++;
        return;
    }

    if (body[0] == SINGLE) {
        n_single++;
        return;
    }

    if (body[0] == CROWD) {
        n_crowd++;
        n_crowd_in_burst += n_single > 0 && n_single < BURST;
        if (n_single == 0)
            usleep(1000); /* as below */
        return;
    }

    n_ordinary++;
    n_interleaved += n_prioritized > 0 && n_prioritized < BURST;
    n_in_long_burst += n_prioritized > BURST && n_prioritized < 4 * BURST;
    if (n_prioritized == 0)
        usleep(10000); /* makes the flood last until the burst arrives */
}

static void on_end(void *pipe, const char *violation)
{
    last_violation = violation;
    km_pipe_unref(pipe);
    n_ended++;
}

static void on_tick(void *arg)
{
    (void)arg;
}

/* Connects, and sends the greeting and `n` messages with one write. */
static int send_messages(int port, uint8_t body, size_t n)
{
    const uint8_t message[] = {0, 0, 0, 0, 0, 0, 0, 5, 0x80, 0, 0, 1, body};
    uint8_t data[KM_SP_GREETING_LEN + FLOOD * sizeof(message)];
    size_t len = KM_SP_GREETING_LEN;
    int fd = net_connect(port, body == CROWD /* host */);

    memcpy(data, km_sp_greeting_req, len);
    for (size_t i = 0; i < n; i++, len += sizeof(message))
        memcpy(data + len, message, sizeof(message));

    assert_int_equal(write(fd, data, len), len);
    return fd;
}

static struct km_listener *open_with_groups(int port, unsigned n_group_threads)
{
    static const struct km_pipe_events events = {on_open, on_message, on_end, on_tick};
    char address[32];
    const struct km_listener_conf conf = {.address = address,
                                          .thread_name = "test",
                                          .n_threads = 1,
                                          .n_group_threads = n_group_threads,
                                          .borrows_threads = n_group_threads > 0,

                                          .body_max = BODY_MAX,
                                          .is_reply_optional = true};
    struct km_listener *listener;
    struct km_error error = {0};

    n_ended = 0;
    snprintf(address, sizeof(address), "127.0.0.1:%d", port);
    assert_int_equal(km_listener_open(&conf, &events, NULL, &listener, &error), KM_OK);
    return listener;
}

static struct km_listener *open_listener(int port)
{
    return open_with_groups(port, 0);
}

static void close_listener(struct km_listener *listener, int n_pipes)
{
    WAIT_UNTIL(n_ended == n_pipes);
    km_listener_stop(listener);
    km_listener_close(listener);
}

static void a_prioritized_pipe_does_not_wait_for_others(void **state)
{
    int port = net_free_port();
    struct km_listener *listener = open_listener(port);

    (void)state;
    int flood = send_messages(port, ORDINARY, FLOOD);
    WAIT_UNTIL(n_ordinary > 0);
    int burst = send_messages(port, PRIORITIZED, BURST);
    WAIT_UNTIL(n_prioritized == BURST && n_ordinary == FLOOD);
    assert_int_equal(n_interleaved, 0);

    close(flood);
    close(burst);
    close_listener(listener, 2);
}

static void a_prioritized_flood_leaves_turns_to_others(void **state)
{
    int port = net_free_port();
    struct km_listener *listener = open_listener(port);

    (void)state;
    n_ordinary = n_prioritized = 0;
    int ordinary = send_messages(port, ORDINARY, FLOOD);
    WAIT_UNTIL(n_ordinary > 0);
    int flood = send_messages(port, PRIORITIZED, 4 * BURST);
    WAIT_UNTIL(n_prioritized == 4 * BURST && n_ordinary == FLOOD);
    assert_true(n_in_long_burst > 0);

    close(ordinary);
    close(flood);
    close_listener(listener, 2);
}

static void a_source_gets_one_turn_for_all_its_pipes(void **state)
{
    int port = net_free_port();
    struct km_listener *listener = open_listener(port);
    int crowd[CROWD_PIPES];

    (void)state;
    for (size_t i = 0; i < CROWD_PIPES; i++)
        crowd[i] = send_messages(port, CROWD, FLOOD);
    WAIT_UNTIL(n_crowd > CROWD_PIPES);

    int single = send_messages(port, SINGLE, BURST);
    WAIT_UNTIL(n_single == BURST);

    close(single);
    for (size_t i = 0; i < CROWD_PIPES; i++)
        close(crowd[i]);
    close_listener(listener, CROWD_PIPES + 1);
    assert_in_range(n_crowd_in_burst, 0, BURST - 1);
}

/* Under overload, the oldest clients would all give up in the middle of their handshakes. */
static void a_long_queue_is_not_served_oldest_first(void **state)
{
    int port = net_free_port();
    struct km_listener *listener = open_listener(port);
    int fds[N_NUMBERED];

    (void)state;
    int blocking = send_messages(port, BLOCKING, 1);
    WAIT_UNTIL(is_blocked);
    for (int i = 0; i < N_NUMBERED; i++) {
        last_opened = NULL;
        fds[i] = send_messages(port, (uint8_t)(FIRST_NUMBER + i), 1);
        WAIT_UNTIL(last_opened && km_pipe_is_queued(last_opened));
    }

    is_blocked = false;
    WAIT_UNTIL(n_numbered == N_NUMBERED);
    assert_in_range(n_in_order, 0, N_NUMBERED / 2);

    close(blocking);
    for (int i = 0; i < N_NUMBERED; i++)
        close(fds[i]);
    close_listener(listener, N_NUMBERED + 1);
}

/* Waits until the listener has accepted `client`, and returns its descriptor for it, or -1. */
static int find_other_end(int client)
{
    uint8_t greeting[KM_SP_GREETING_LEN];
    struct sockaddr_in local = {0};
    socklen_t len = sizeof(local);

    assert_true(read(client, greeting, sizeof(greeting)) > 0);
    assert_int_equal(getsockname(client, (struct sockaddr *)&local, &len), 0);

    for (int fd = 0; fd < FD_SETSIZE; fd++) {
        struct sockaddr_in remote = {0};

        len = sizeof(remote);
        if (getpeername(fd, (struct sockaddr *)&remote, &len) == 0 &&
            memcmp(&remote, &local, sizeof(local)) == 0)
            return fd;
    }

    return -1;
}

static void handlers_that_block_leave_nng_threads_for_other_pipes(void **state)
{
    enum { N_PIPES = 24 }; /* more than nng has threads */
    const uint8_t held[] = {0, 0, 0, 0, 0, 0, 0, 5, 0x80, 0, 0, 1, HELD};
    int port = net_free_port();
    struct km_listener *listener = open_with_groups(port, N_PIPES);
    int fds[N_PIPES + 1];

    (void)state;
    n_single = 0;
    for (int i = 0; i < N_PIPES; i++)
        fds[i] = send_messages(port, JOINS_GROUP, 1);
    WAIT_UNTIL(n_grouped == N_PIPES);

    is_blocked = true;
    for (int i = 0; i < N_PIPES; i++) {
        assert_int_equal(write(fds[i], held, sizeof(held)), sizeof(held));
        WAIT_UNTIL(n_held == i + 1);
    }

    fds[N_PIPES] = send_messages(port, SINGLE, 1);
    WAIT_UNTIL(n_single == 1);
    assert_in_range(n_held_by_nng, 1, 4);

    is_blocked = false;
    for (int i = 0; i <= N_PIPES; i++)
        close(fds[i]);
    close_listener(listener, N_PIPES + 1);
}

static void check_keepalive_and_close(int client)
{
    int fd = find_other_end(client);
    int idle_s = 0;
    socklen_t len = sizeof(idle_s);

    assert_int_equal(getsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &idle_s, &len), 0);
    assert_int_equal(idle_s, 30);
    close(client);
}

static void the_first_connections_get_the_short_keepalive_too(void **state)
{
    int port = net_free_port();

    (void)state;
    early_port = port;
    struct km_listener *listener = open_listener(port);

    for (size_t i = 0; i < EARLY_CLIENTS; i++)
        check_keepalive_and_close(early_clients[i]);
    check_keepalive_and_close(net_connect(port, 0 /* host */));
    close_listener(listener, EARLY_CLIENTS + 1);
}

static void a_lack_of_memory_is_not_reported_as_an_oversized_message(void **state)
{
    static const struct {
        size_t len;
        const char *reason;
    } rows[] = {{BODY_MAX, "out of memory"}, {2 * BODY_MAX, "message exceeds the size limit"}};
    int port = net_free_port();
    struct km_listener *listener = open_listener(port);

    (void)state;
    for (int i = 0; i < 2; i++) {
        uint8_t length[KM_SP_LENGTH_LEN];
        int fd = send_messages(port, ORDINARY, 0);

        km_sp_put_length(length, rows[i].len);
        is_memory_short = true;
        assert_int_equal(write(fd, length, sizeof(length)), sizeof(length));
        WAIT_UNTIL(n_ended > i);
        is_memory_short = false;

        assert_string_equal(last_violation, rows[i].reason);
        close(fd);
    }

    close_listener(listener, 2);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_prioritized_pipe_does_not_wait_for_others),
        cmocka_unit_test(a_prioritized_flood_leaves_turns_to_others),
        cmocka_unit_test(a_source_gets_one_turn_for_all_its_pipes),
        cmocka_unit_test(a_long_queue_is_not_served_oldest_first),
        cmocka_unit_test(handlers_that_block_leave_nng_threads_for_other_pipes),
        cmocka_unit_test(the_first_connections_get_the_short_keepalive_too),
        cmocka_unit_test(a_lack_of_memory_is_not_reported_as_an_oversized_message),
    };

    return cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);
}
