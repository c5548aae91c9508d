/* SPDX-License-Identifier: Apache-2.0
 *
 * Closing a dialer at awkward moments. With nng 1.5, a close that coincides with an incoming
 * message can block nng's reaper thread, after which no descriptor is released any more.
 */
#include "tests/unit/unit.h"

#include "server/net/dialer.h"
#include "tests/unit/net_fixture.h"

#include <arpa/inet.h>
#include <dirent.h>
#include <netinet/tcp.h>
#include <unistd.h>

#define ROUNDS 100

static uv_loop_t loop;
static struct km_dialer *dialer;
static unsigned n_replies;

static bool proceed(void *arg)
{
    (void)arg;
    return true;
}

static bool close_at_first_reply(void *arg, const uint8_t *body, size_t len)
{
    (void)arg;
    (void)body;
    (void)len;
    n_replies++;
    return false;
}

static void on_close(void *arg)
{
    (void)arg;
    dialer = NULL;
}

static void open_dialer(const struct sockaddr_in *address)
{
    static const struct km_dialer_events events = {proceed, close_at_first_reply, proceed,
                                                   on_close};
    struct km_error error = {0};

    n_replies = 0;
    assert_int_equal(km_dialer_open(&loop, (const struct sockaddr *)address, 1000, &events, NULL,
                                    &dialer, &error),
                     KM_OK);
}

static void run_until_closed(void)
{
    uv_run(&loop, UV_RUN_DEFAULT);
    assert_null(dialer);
}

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

/* Sends replies byte by byte on each connection until it is closed. */
static void *trickle_replies(void *arg)
{
    static const uint8_t reply[] = {0, 0, 0, 0, 0, 0, 0, 5, 0x80, 0, 0, 1, 'x'};
    int listener = *(int *)arg;

    for (int fd = accept(listener, NULL, NULL); fd >= 0; fd = accept(listener, NULL, NULL)) {
        (void)setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));

        ssize_t n = send(fd, km_sp_greeting_rep, KM_SP_GREETING_LEN, MSG_NOSIGNAL);
        for (size_t i = 0; n > 0; i++) {
            n = send(fd, &reply[i % sizeof(reply)], 1, MSG_NOSIGNAL);
            usleep(10);
        }

        close(fd);
    }

    return NULL;
}

static void closing_while_replies_arrive_releases_the_descriptor(void **state)
{
    struct sockaddr_in address;
    int listener = bind_loopback(&address);
    pthread_t thread;
    int n_descriptors = 0;

    (void)state;
    assert_int_equal(listen(listener, SOMAXCONN), 0);
    assert_int_equal(pthread_create(&thread, NULL, trickle_replies, &listener), 0);

    for (int i = 0; i < ROUNDS; i++) {
        open_dialer(&address);
        run_until_closed();
        assert_int_equal(n_replies, 1);

        /* The first round has made nng open its own descriptors. */
        if (i == 0)
            n_descriptors = count_descriptors();
    }

    shutdown(listener, SHUT_RDWR);
    pthread_join(thread, NULL);
    WAIT_UNTIL(count_descriptors() <= n_descriptors);
    close(listener);
}

static void a_dialer_can_be_closed_while_it_is_refused(void **state)
{
    struct sockaddr_in address;
    int fd = bind_loopback(&address);
    int n_descriptors = count_descriptors();

    (void)state;
    for (int i = 0; i < ROUNDS; i++) {
        open_dialer(&address);
        usleep((useconds_t)(i % 50) * 10);
        km_dialer_close(dialer);
        run_until_closed();
    }

    WAIT_UNTIL(count_descriptors() <= n_descriptors);
    close(fd);
}

static int setup(void **state)
{
    (void)state;
    return uv_loop_init(&loop);
}

static int teardown(void **state)
{
    (void)state;
    return uv_loop_close(&loop);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(closing_while_replies_arrive_releases_the_descriptor),
        cmocka_unit_test(a_dialer_can_be_closed_while_it_is_refused),
    };

    return cmocka_run_group_tests(tests, setup, teardown);
}
