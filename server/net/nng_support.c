/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers and workarounds for libnng. Two workarounds need a descriptor that nng does not expose,
 * and find it by its addresses in /proc/self/fd. No state; any thread.
 */
#include "server/net/nng_support.h"

#include "server/util/thread.h"

#include <dirent.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#if defined(__SANITIZE_ADDRESS__) && NNG_MAJOR_VERSION == 1 && NNG_MINOR_VERSION < 6
#include <sanitizer/lsan_interface.h>
#define IGNORE_LEAK(pointer) __lsan_ignore_object(pointer)
#else
#define IGNORE_LEAK(pointer) (void)(pointer)
#endif

/* An idle connection is probed often enough to stay in the tables of firewalls and NAT. */
#define KEEPALIVE_IDLE_S 30
#define KEEPALIVE_INTERVAL_S 10
#define UNANSWERED_MAX_MS 60000

int km_nng_init(void)
{
    sigset_t old;
    nng_aio *aio;

    /* nng has no initialization function. Its first allocation starts its threads, which inherit
     * the signal mask. */
    km_thread_block_signals(&old);
    int rv = nng_aio_alloc(&aio, NULL, NULL);
    km_thread_restore_signals(&old);

    if (rv == 0)
        nng_aio_free(aio);
    return rv;
}

bool km_nng_url(const struct sockaddr *address, char ret[KM_NNG_URL_MAX])
{
    bool is_v6 = address->sa_family == AF_INET6;
    socklen_t len = is_v6 ? sizeof(struct sockaddr_in6) : sizeof(struct sockaddr_in);
    char host[64];
    char port[8];

    if (getnameinfo(address, len, host, sizeof(host), port, sizeof(port),
                    NI_NUMERICHOST | NI_NUMERICSERV) != 0)
        return false;

    snprintf(ret, KM_NNG_URL_MAX, is_v6 ? "tcp://[%s]:%s" : "tcp://%s:%s", host, port);
    return true;
}

void km_nng_to_sockaddr(const nng_sockaddr *address, struct sockaddr_storage *ret)
{
    memset(ret, 0, sizeof(*ret));

    if (address->s_family == NNG_AF_INET) {
        struct sockaddr_in *v4 = (struct sockaddr_in *)ret;

        v4->sin_family = AF_INET;
        v4->sin_port = address->s_in.sa_port;
        v4->sin_addr.s_addr = address->s_in.sa_addr;
    } else if (address->s_family == NNG_AF_INET6) {
        struct sockaddr_in6 *v6 = (struct sockaddr_in6 *)ret;

        v6->sin6_family = AF_INET6;
        v6->sin6_port = address->s_in6.sa_port;
        v6->sin6_scope_id = address->s_in6.sa_scope;
        memcpy(&v6->sin6_addr, address->s_in6.sa_addr, sizeof(v6->sin6_addr));
    }
}

/* --- finding nng's descriptors */

static bool is_same_address(const struct sockaddr_storage *actual, const nng_sockaddr *expected)
{
    struct sockaddr_storage converted;

    km_nng_to_sockaddr(expected, &converted);
    return memcmp(actual, &converted, sizeof(converted)) == 0;
}

/* A NULL `remote` matches a listening socket. */
static bool has_addresses(int fd, const nng_sockaddr *local, const nng_sockaddr *remote)
{
    struct sockaddr_storage address = {0};
    socklen_t len = sizeof(address);
    int is_listening = 0;

    if (getsockname(fd, (struct sockaddr *)&address, &len) != 0 ||
        !is_same_address(&address, local))
        return false;

    if (remote)
        return getpeername(fd, (struct sockaddr *)&address, &len) == 0 &&
               is_same_address(&address, remote);

    len = sizeof(is_listening);
    return getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &is_listening, &len) == 0 && is_listening;
}

/* Returns a duplicate of the socket with these addresses, or -1. */
static int duplicate_socket(const nng_sockaddr *local, const nng_sockaddr *remote)
{
    DIR *directory = opendir("/proc/self/fd");
    int copy = -1;

    if (!directory)
        return -1;

    for (struct dirent *entry = readdir(directory); entry; entry = readdir(directory)) {
        int fd = atoi(entry->d_name);

        if (has_addresses(fd, local, remote)) {
            copy = fcntl(fd, F_DUPFD_CLOEXEC, 0);
            break;
        }
    }

    closedir(directory);

    /* nng may have closed the socket in between, and its number may have been reused. */
    if (copy >= 0 && !has_addresses(copy, local, remote)) {
        close(copy);
        return -1;
    }

    return copy;
}

/* --- workarounds */

static void set_tcp_option(int fd, int option, int value)
{
    (void)setsockopt(fd, IPPROTO_TCP, option, &value, sizeof(value));
}

void km_nng_tune_listener(nng_stream_listener *listener)
{
    nng_sockaddr local = {0};

    if (nng_stream_listener_get_addr(listener, NNG_OPT_LOCADDR, &local) != 0)
        return;

    int fd = duplicate_socket(&local, NULL);
    if (fd < 0)
        return;

    (void)listen(fd, SOMAXCONN);

    /* Accepted connections inherit these. */
    set_tcp_option(fd, TCP_KEEPIDLE, KEEPALIVE_IDLE_S);
    set_tcp_option(fd, TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S);
    set_tcp_option(fd, TCP_USER_TIMEOUT, UNANSWERED_MAX_MS);
    close(fd);
}

static bool is_nng_1_5(void)
{
    return strncmp(nng_version(), "1.5.", 4) == 0;
}

/* nng 1.5 can leak a connection if its socket is closed during the SP greeting. That is likely
 * after a lost connection, because nng often reconnects at once, whatever its back-off is. */
void km_nng_prevent_reconnect(nng_dialer dialer)
{
    if (is_nng_1_5())
        (void)nng_dialer_close(dialer);
}

/* Before nng 1.6, closing a pipe while a message is arriving can leave its receive operation
 * pending forever (nng pull request 1636). nng's only reaper thread waits for that operation, so
 * no connection that ends later releases its descriptor. Shutting the socket down for reading makes
 * the operation fail, after which nng closes the pipe safely. */
bool km_nng_prepare_close(nng_pipe pipe)
{
    nng_sockaddr local = {0};
    nng_sockaddr remote = {0};

    if (!is_nng_1_5())
        return false;

    /* These fail if the connection is already broken, which nng notices by itself. */
    if (nng_pipe_get_addr(pipe, NNG_OPT_LOCADDR, &local) != 0 ||
        nng_pipe_get_addr(pipe, NNG_OPT_REMADDR, &remote) != 0)
        return true;

    int fd = duplicate_socket(&local, &remote);
    if (fd >= 0) {
        (void)shutdown(fd, SHUT_RD);
        close(fd);
    }

    return true;
}

void km_nng_ignore_leak(nng_msg *message)
{
    IGNORE_LEAK(message);
}
