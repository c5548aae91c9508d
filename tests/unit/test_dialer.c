/* SPDX-License-Identifier: Apache-2.0
 *
 * The dialer's framing, and connections that end at awkward moments. With an nng REQ socket, those
 * leaked messages, which LeakSanitizer reports, or blocked nng's reaper thread, after which no
 * descriptor was released any more.
 */
#include "tests/unit/unit.h"

#include "server/net/dialer.h"
#include "server/net/nng_support.h"
#include "tests/unit/net_fixture.h"

#include <arpa/inet.h>
#include <dirent.h>
#include <dlfcn.h>
#include <netinet/tcp.h>
#include <nng/protocol/reqrep0/rep.h>
#include <stdatomic.h>
#include <string.h>
#include <unistd.h>

#define ROUNDS 100
#define DISCONNECTIONS 2000 /* a REQ socket leaked in about one of ten, and hung in fewer */
#define REQUESTS_READ 3
#define BODY_MAX 1000
#define LARGE_LEN (8 * 1024 * 1024) /* more than a socket takes in one write */

static const uint8_t reply[] = {0, 0, 0, 0, 0, 0, 0, 5, 0x80, 0, 0, 1, 'x'};

static uv_loop_t loop;
static struct km_dialer *dialer;
static unsigned n_requests;
static unsigned n_replies;

/* --- the dialer under test */

static bool proceed(void *arg)
{
    (void)arg;
    return true;
}

static bool send_request(void *arg)
{
    (void)arg;
    n_requests++;
    assert_true(km_dialer_send(dialer, (const uint8_t *)"x", 1));
    return true;
}

static bool count_reply(void *arg, const uint8_t *body, size_t len)
{
    (void)arg;
    assert_true(len > 0);
    assert_int_equal(body[0], 'x');
    n_replies++;
    return true;
}

static bool close_at_first_reply(void *arg, const uint8_t *body, size_t len)
{
    count_reply(arg, body, len);
    return false;
}

static void on_close(void *arg)
{
    (void)arg;
    dialer = NULL;
}

static const struct km_dialer_events receive_one = {proceed, close_at_first_reply, proceed,
                                                    on_close};
static const struct km_dialer_events receive_all = {proceed, count_reply, proceed, on_close};
static const struct km_dialer_events keep_sending = {send_request, count_reply, send_request,
                                                     on_close};

static void open_dialer(const struct sockaddr_in *address, size_t body_max,
                        const struct km_dialer_events *events)
{
    struct km_error error = {0};

    n_requests = 0;
    n_replies = 0;
    assert_int_equal(km_dialer_open(&loop, (const struct sockaddr *)address, body_max, events, NULL,
                                    &dialer, &error),
                     KM_OK);
}

static void run_until_closed(void)
{
    uv_run(&loop, UV_RUN_DEFAULT);
    assert_null(dialer);
}

/* --- the other end */

static int count_descriptors(void)
{
    DIR *directory = opendir("/proc/self/fd");
    int n = 0;

    while (readdir(directory))
        n++;
    closedir(directory);
    return n;
}

/* Returns a socket that is bound to a free loopback port. */
static int bind_loopback(struct sockaddr_in *ret)
{
    socklen_t len = sizeof(*ret);
    int fd = socket(AF_INET, SOCK_STREAM, 0);

    *ret = (struct sockaddr_in){.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    assert_int_equal(bind(fd, (struct sockaddr *)ret, len), 0);
    assert_int_equal(getsockname(fd, (struct sockaddr *)ret, &len), 0);
    return fd;
}

/* A thread that calls `serve` for one connection after another. */
static struct {
    struct sockaddr_in address;
    int listener;
    pthread_t thread;
    void (*serve)(int fd);
    unsigned n_served;
} server;

static void *run_server(void *arg)
{
    (void)arg;
    for (int fd; (fd = accept(server.listener, NULL, NULL)) >= 0; server.n_served++) {
        (void)setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        server.serve(fd);
        close(fd);
    }

    return NULL;
}

static void start_server(void (*serve)(int fd))
{
    server.listener = bind_loopback(&server.address);
    server.serve = serve;
    server.n_served = 0;
    assert_int_equal(listen(server.listener, SOMAXCONN), 0);
    assert_int_equal(pthread_create(&server.thread, NULL, run_server, NULL), 0);
}

static void stop_server(void)
{
    shutdown(server.listener, SHUT_RDWR);
    pthread_join(server.thread, NULL);
    close(server.listener);
}

static bool put(int fd, const void *bytes, size_t len)
{
    return send(fd, bytes, len, MSG_NOSIGNAL) > 0;
}

static void wait_for_close(int fd)
{
    uint8_t byte;

    while (recv(fd, &byte, 1, 0) > 0)
        ;
}

/* --- framing */

static uint8_t large[LARGE_LEN];

static bool send_large_and_small_request(void *arg)
{
    assert_true(km_dialer_send(dialer, large, sizeof(large)));
    send_request(arg);
    assert_true(km_dialer_is_sending(dialer));
    assert_false(km_dialer_send(dialer, large, 1));
    return true;
}

static bool check_echo(void *arg, const uint8_t *body, size_t len)
{
    (void)arg;
    assert_int_equal(len, n_replies == 0 ? sizeof(large) : 1);
    assert_memory_equal(body, large, len);
    return ++n_replies < 2;
}

static void *echo_twice(void *arg)
{
    nng_socket *rep = arg;
    nng_msg *message;

    for (int i = 0; i < 2 && nng_recvmsg(*rep, &message, 0) == 0; i++)
        if (nng_sendmsg(*rep, message, 0) != 0)
            nng_msg_free(message);

    return NULL;
}

static void requests_and_replies_are_exchanged_with_an_nng_socket(void **state)
{
    static const struct km_dialer_events events = {send_large_and_small_request, check_echo,
                                                   proceed, on_close};
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    nng_socket rep;
    nng_listener listener;
    pthread_t thread;
    int port;

    (void)state;
    for (size_t i = 0; i < sizeof(large); i++)
        large[i] = (uint8_t)('x' + i % 251);

    assert_int_equal(nng_rep0_open(&rep), 0);
    assert_int_equal(nng_socket_set_size(rep, NNG_OPT_RECVMAXSZ, 0 /* unlimited */), 0);
    assert_int_equal(nng_listen(rep, "tcp://127.0.0.1:0", &listener, 0), 0);
    assert_int_equal(nng_listener_get_int(listener, NNG_OPT_TCP_BOUND_PORT, &port), 0);
    assert_int_equal(pthread_create(&thread, NULL, echo_twice, &rep), 0);

    address.sin_port = htons((uint16_t)port);
    open_dialer(&address, sizeof(large), &events);
    run_until_closed();
    assert_int_equal(n_replies, 2);

    pthread_join(thread, NULL);
    nng_close(rep);
}

static const struct {
    uint64_t len;
    uint8_t id;
} bad_headers[] = {
    {KM_SP_ID_LEN + BODY_MAX + 1, 0x80},
    {UINT64_MAX, 0x80},
    {KM_SP_ID_LEN - 1, 0x80},
    {KM_SP_ID_LEN + 1, 0},
};

/* Sends a good reply, and then a bad one that differs for each connection. */
static void send_bad_reply(int fd)
{
    uint8_t bad[sizeof(reply)];

    memcpy(bad, reply, sizeof(bad));
    km_sp_put_length(bad, bad_headers[server.n_served].len);
    bad[KM_SP_LENGTH_LEN] = bad_headers[server.n_served].id;

    put(fd, km_sp_greeting_rep, KM_SP_GREETING_LEN);
    put(fd, reply, sizeof(reply));
    put(fd, bad, sizeof(bad));
    wait_for_close(fd);
}

static void a_malformed_reply_ends_the_connection(void **state)
{
    (void)state;
    start_server(send_bad_reply);

    for (size_t i = 0; i < sizeof(bad_headers) / sizeof(bad_headers[0]); i++) {
        open_dialer(&server.address, BODY_MAX, &receive_all);
        run_until_closed();
        assert_int_equal(n_replies, 1);
    }

    stop_server();
}

/* Sends no greeting, then half of one, then the wrong one, and then the right one. */
static void greet_at_fourth_attempt(int fd)
{
    if (server.n_served < 2) {
        put(fd, km_sp_greeting_rep, server.n_served * KM_SP_GREETING_LEN / 2);
        shutdown(fd, SHUT_WR);
    } else {
        put(fd, server.n_served == 2 ? km_sp_greeting_req : km_sp_greeting_rep, KM_SP_GREETING_LEN);
        put(fd, reply, sizeof(reply));
    }

    wait_for_close(fd);
}

static void a_dialer_retries_until_it_is_greeted(void **state)
{
    (void)state;
    start_server(greet_at_fourth_attempt);
    open_dialer(&server.address, BODY_MAX, &receive_one);
    run_until_closed();
    stop_server();

    assert_int_equal(n_replies, 1);
    assert_int_equal(server.n_served, 4);
}

/* --- the end of a connection */

static void trickle_replies(int fd)
{
    put(fd, km_sp_greeting_rep, KM_SP_GREETING_LEN);
    for (size_t i = 0; put(fd, &reply[i % sizeof(reply)], 1); i++)
        usleep(10);
}

static void closing_while_replies_arrive_releases_the_descriptor(void **state)
{
    int n_descriptors = count_descriptors();

    (void)state;
    start_server(trickle_replies);

    for (int i = 0; i < ROUNDS; i++) {
        open_dialer(&server.address, BODY_MAX, &receive_one);
        run_until_closed();
        assert_int_equal(n_replies, 1);
    }

    stop_server();
    WAIT_UNTIL(count_descriptors() <= n_descriptors);
}

/* Like a server that is killed: unread requests make the close reset the connection. */
static void reply_and_disconnect(int fd)
{
    uint8_t input[KM_SP_GREETING_LEN + REQUESTS_READ * sizeof(reply)];

    put(fd, km_sp_greeting_rep, KM_SP_GREETING_LEN);
    (void)recv(fd, input, sizeof(input), MSG_WAITALL);
    put(fd, reply, sizeof(reply));
    put(fd, reply, sizeof(reply));
}

static void a_connection_that_is_lost_under_load_is_released(void **state)
{
    int n_descriptors = count_descriptors();

    (void)state;
    start_server(reply_and_disconnect);

    for (int i = 0; i < DISCONNECTIONS; i++) {
        open_dialer(&server.address, BODY_MAX, &keep_sending);
        run_until_closed();
        assert_true(n_requests >= REQUESTS_READ);
    }

    stop_server();
    WAIT_UNTIL(count_descriptors() <= n_descriptors);
}

static atomic_bool is_nng_slow;
static _Thread_local bool is_loop_thread;

/* Pauses nng's threads between their critical sections, as a busy machine does now and then. */
__attribute__((visibility("default"))) int pthread_mutex_unlock(pthread_mutex_t *mutex)
{
    static _Thread_local int (*unlock)(pthread_mutex_t *);

    if (!unlock)
        *(void **)&unlock = dlsym(RTLD_NEXT, "pthread_mutex_unlock");

    int result = unlock(mutex);
    if (is_nng_slow && !is_loop_thread)
        usleep(50);
    return result;
}

static void close_while_dialing(const struct sockaddr_in *address)
{
    is_loop_thread = true;
    is_nng_slow = true;
    for (int i = 0; i < ROUNDS; i++) {
        open_dialer(address, BODY_MAX, &receive_one);
        usleep((useconds_t)i * 40);
        km_dialer_close(dialer);
        run_until_closed();
    }
    is_nng_slow = false;
}

static void a_dialer_can_be_closed_while_it_is_refused(void **state)
{
    struct sockaddr_in address;
    int fd = bind_loopback(&address);
    int n_descriptors = count_descriptors();

    (void)state;
    close_while_dialing(&address);
    WAIT_UNTIL(count_descriptors() <= n_descriptors);
    close(fd);
}

static void a_dialer_can_be_closed_while_it_connects(void **state)
{
    int n_descriptors = count_descriptors();

    (void)state;
    start_server(wait_for_close);
    close_while_dialing(&server.address);
    stop_server();
    WAIT_UNTIL(count_descriptors() <= n_descriptors);
}

static int setup(void **state)
{
    (void)state;
    return km_nng_init() || uv_loop_init(&loop); /* both open descriptors that stay */
}

static int teardown(void **state)
{
    (void)state;
    return uv_loop_close(&loop);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(requests_and_replies_are_exchanged_with_an_nng_socket),
        cmocka_unit_test(a_malformed_reply_ends_the_connection),
        cmocka_unit_test(a_dialer_retries_until_it_is_greeted),
        cmocka_unit_test(closing_while_replies_arrive_releases_the_descriptor),
        cmocka_unit_test(a_connection_that_is_lost_under_load_is_released),
        cmocka_unit_test(a_dialer_can_be_closed_while_it_is_refused),
        cmocka_unit_test(a_dialer_can_be_closed_while_it_connects),
    };

    return cmocka_run_group_tests(tests, setup, teardown);
}
