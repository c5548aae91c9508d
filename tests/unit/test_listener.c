/* SPDX-License-Identifier: Apache-2.0
 *
 * The order in which a listener with one I/O thread handles the messages of its pipes.
 */
#include "tests/unit/unit.h"

#include "server/net/listener.h"
#include "tests/unit/net_fixture.h"

#include <stdio.h>
#include <string.h>
#include <unistd.h>

#define BURST 10
#define FLOOD 3000

/* The bodies of the messages. */
enum { PRIORITIZED = 'p', ORDINARY = 'o' };

static atomic_int n_ordinary;
static atomic_int n_prioritized;
static atomic_int n_ended;
static atomic_int n_interleaved; /* ordinary messages that were handled during the burst */

static void *on_open(void *arg, struct km_pipe *pipe, const struct sockaddr *from)
{
    (void)arg;
    (void)from;
    return pipe;
}

static void on_message(void *pipe, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len)
{
    (void)header;
    (void)len;
    if (body[0] == PRIORITIZED) {
        km_pipe_prioritize(pipe);
        n_prioritized++;
        return;
    }

    n_ordinary++;
    n_interleaved += n_prioritized > 0 && n_prioritized < BURST;
    if (n_prioritized == 0)
        usleep(10000); /* makes the flood last until the burst arrives */
}

static void on_end(void *pipe, const char *violation)
{
    (void)violation;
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
    int fd = net_connect(port, false /* is_other_source */);

    memcpy(data, km_sp_greeting_req, len);
    for (size_t i = 0; i < n; i++, len += sizeof(message))
        memcpy(data + len, message, sizeof(message));

    assert_int_equal(write(fd, data, len), len);
    return fd;
}

static void a_prioritized_pipe_does_not_wait_for_others(void **state)
{
    static const struct km_pipe_events events = {on_open, on_message, on_end, on_tick};
    char address[32];
    const struct km_listener_conf conf = {.address = address,
                                          .thread_name = "test",
                                          .n_threads = 1,
                                          .body_max = 16,
                                          .is_reply_optional = true};
    struct km_listener *listener;
    struct km_error error = {0};
    int port = net_free_port();

    (void)state;
    snprintf(address, sizeof(address), "127.0.0.1:%d", port);
    assert_int_equal(km_listener_open(&conf, &events, NULL, &listener, &error), KM_OK);

    int flood = send_messages(port, ORDINARY, FLOOD);
    WAIT_UNTIL(n_ordinary > 0);
    int burst = send_messages(port, PRIORITIZED, BURST);
    WAIT_UNTIL(n_prioritized == BURST && n_ordinary == FLOOD);
    assert_int_equal(n_interleaved, 0);

    close(flood);
    close(burst);
    WAIT_UNTIL(n_ended == 2);
    km_listener_stop(listener);
    km_listener_close(listener);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_prioritized_pipe_does_not_wait_for_others),
    };

    return cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);
}
