/* SPDX-License-Identifier: Apache-2.0
 *
 * Shows why server/net/listener.c uses nng's streams and not a REP socket: a socket cannot enforce
 * the limits on unauthenticated connections. If these tests fail with a new release of nng, that
 * choice should be reconsidered.
 */
#include "tests/unit/unit.h"

#include "common/util/clock.h"
#include "tests/unit/net_fixture.h"

#include <nng/nng.h>
#include <nng/protocol/reqrep0/rep.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#define N_SILENT 300
#define LIMIT 32

static atomic_int n_reported;

/* The strictest admission control that a socket allows: reject every connection. */
static void reject_pipe(nng_pipe pipe, nng_pipe_ev event, void *arg)
{
    (void)event;
    (void)arg;
    n_reported++;
    nng_pipe_close(pipe);
}

/* Opens connections that send nothing, and waits until the server has accepted each one. */
static void connect_silently(int port, int fds[N_SILENT])
{
    for (int i = 0; i < N_SILENT; i++) {
        uint8_t greeting[KM_SP_GREETING_LEN];

        fds[i] = net_connect(port, 0 /* host */);
        assert_int_equal(recv(fds[i], greeting, sizeof(greeting), MSG_WAITALL), sizeof(greeting));
    }
}

static int count_open(const int fds[N_SILENT])
{
    int n_open = 0;

    for (int i = 0; i < N_SILENT; i++)
        n_open += poll(&(struct pollfd){.fd = fds[i], .events = POLLIN}, 1, 0) == 0;
    return n_open;
}

static void close_all(const int fds[N_SILENT])
{
    for (int i = 0; i < N_SILENT; i++)
        close(fds[i]);
}

static void a_rep_socket_cannot_limit_silent_connections(void **state)
{
    nng_socket rep;
    nng_listener listener;
    int fds[N_SILENT];
    int port;

    (void)state;
    assert_int_equal(nng_rep0_open_raw(&rep), 0);
    assert_int_equal(nng_pipe_notify(rep, NNG_PIPE_EV_ADD_PRE, reject_pipe, NULL), 0);
    assert_int_equal(nng_listen(rep, "tcp://127.0.0.1:0", &listener, 0), 0);
    assert_int_equal(nng_listener_get_int(listener, NNG_OPT_TCP_BOUND_PORT, &port), 0);

    int64_t start_ms = km_now_ms();
    connect_silently(port, fds);
    int n_open = count_open(fds);
    int64_t elapsed_ms = km_now_ms() - start_ms;

    print_message("nng %s holds %d of %d silent connections and has reported %d\n", nng_version(),
                  n_open, N_SILENT, (int)n_reported);
    assert_int_equal(n_reported, 0);

    /* nng closes them after a fixed 10 seconds, which a very slow machine may reach. */
    if (elapsed_ms < 9000)
        assert_int_equal(n_open, N_SILENT);

    close_all(fds);
    nng_close(rep);
}

static void the_stream_listener_limits_silent_connections(void **state)
{
    struct net_server server;
    int fds[N_SILENT];

    (void)state;
    net_server_start_limited(&server, "a", net_free_port(), LIMIT, KM_CLIENT_BUFFER_BYTES);
    connect_silently(server.port, fds);
    WAIT_UNTIL(count_open(fds) == LIMIT);

    close_all(fds);
    net_server_stop(&server);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_rep_socket_cannot_limit_silent_connections),
        cmocka_unit_test(the_stream_listener_limits_silent_connections),
    };

    return cmocka_run_group_tests(tests, net_fixture_setup, net_fixture_teardown);
}
