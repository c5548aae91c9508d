/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that the server can listen at its addresses, unless it is running and listens there
 * already. A running server holds a shared lock on byte N of its data directory for each of its
 * ports N. Another process can test such a lock without taking it, and the lock ends with the
 * server, so nothing stale remains after a crash. Main thread.
 */
#include "config.h"

#include "server/preflight/preflight.h"

#include "common/util/try.h"
#include "server/net/listener.h"

#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

#define ENDPOINTS_MAX 3

struct endpoint {
    const char *purpose;
    const char *address;
    union {
        struct sockaddr_storage storage;
        struct sockaddr any;
        struct sockaddr_in v4;
        struct sockaddr_in6 v6;
    };
};

/* Returns the number of endpoints, which are not resolved yet. */
static size_t list_endpoints(const struct km_server_conf *conf, struct endpoint ret[ENDPOINTS_MAX])
{
    ret[0] = (struct endpoint){.purpose = "peer address", .address = conf->peer_listen_address};
    ret[1] = (struct endpoint){.purpose = "client address", .address = conf->listen_address};
    ret[2] = (struct endpoint){.purpose = "http_address", .address = conf->http_address};
    return conf->http_address ? 3 : 2;
}

static int port_of(const struct endpoint *endpoint)
{
    return atoi(strrchr(endpoint->address, ':') + 1);
}

static int open_data_dir(const struct km_server_conf *conf)
{
    return open(conf->data_dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
}

int km_ports_announce(const struct km_server_conf *conf)
{
    struct endpoint endpoints[ENDPOINTS_MAX];
    size_t n = list_endpoints(conf, endpoints);
    int fd = open_data_dir(conf);

    for (size_t i = 0; fd >= 0 && i < n; i++) {
        struct flock lock = {.l_type = F_RDLCK, .l_start = port_of(&endpoints[i]), .l_len = 1};

        (void)fcntl(fd, F_OFD_SETLK, &lock);
    }

    return fd;
}

/* True if a server has locked any of `n_ports` ports from `first`. As in fcntl(2), 0 means all. */
static bool is_announced(const struct km_server_conf *conf, int first, int n_ports)
{
    struct flock lock = {.l_type = F_WRLCK, .l_start = first, .l_len = n_ports};
    KM_CLEANUP(km_closep) int fd = open_data_dir(conf);

    return fd >= 0 && fcntl(fd, F_OFD_GETLK, &lock) == 0 && lock.l_type != F_UNLCK;
}

bool km_ports_are_announced(const struct km_server_conf *conf)
{
    return is_announced(conf, 0 /* first */, 0 /* all ports */);
}

/* Returns 0 or an errno value. A socket that is bound but does not listen excludes no other. */
static int try_bind(const struct endpoint *endpoint)
{
    const int on = 1;
    KM_CLEANUP(km_closep) int fd = socket(endpoint->any.sa_family, SOCK_STREAM | SOCK_CLOEXEC, 0);

    if (fd < 0 || setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) != 0)
        return errno;
    return bind(fd, &endpoint->any, sizeof(endpoint->storage)) == 0 ? 0 : errno;
}

static const char *remedy_for(int cause)
{
    switch (cause) {
    case EADDRNOTAVAIL:
        return "use an address of this machine; behind NAT, set listen_address and "
               "peer_listen_address";
    case EADDRINUSE:
        return "stop the program that `ss -ltnp` shows there, or choose another port";
    case EACCES:
        return "choose a port above 1023";
    default:
        return "choose another address";
    }
}

/* True if a listener at `a` also takes the connections to the host of `b`. */
static bool covers(const struct endpoint *a, const struct endpoint *b)
{
    if (a->any.sa_family == AF_INET6 && IN6_IS_ADDR_UNSPECIFIED(&a->v6.sin6_addr))
        return true;
    if (a->any.sa_family == AF_INET && a->v4.sin_addr.s_addr == htonl(INADDR_ANY))
        return b->any.sa_family == AF_INET;

    return memcmp(&a->storage, &b->storage, sizeof(a->storage)) == 0;
}

enum km_err km_ports_check(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_server_conf *conf = preflight->conf;
    struct endpoint endpoints[ENDPOINTS_MAX];
    size_t n = list_endpoints(conf, endpoints);

    /* The server's own ports cannot be told from those of others. */
    if (preflight->is_data_inaccessible)
        return KM_ERR_UNDECIDED;

    for (struct endpoint *at = endpoints; at < endpoints + n; at++) {
        if (km_listener_resolve(at->address, &at->storage, error) != KM_OK)
            return km_fail_amended(error, KM_ERR_NET, "%s %s" KM_REMEDY "correct the host name",
                                   at->purpose, error->cause);

        int cause = try_bind(at);
        bool is_own = cause == EADDRINUSE && is_announced(conf, port_of(at), 1 /* n_ports */);
        if (cause != 0 && !is_own)
            return km_fail(error, KM_ERR_NET, "cannot listen at %s %s: %s" KM_REMEDY "%s",
                           at->purpose, at->address, strerror(cause), remedy_for(cause));

        for (const struct endpoint *other = endpoints; other < at; other++)
            if (port_of(at) == port_of(other) && (covers(at, other) || covers(other, at)))
                return km_fail(error, KM_ERR_NET,
                               "%s %s overlaps %s %s" KM_REMEDY "choose another port", at->purpose,
                               at->address, other->purpose, other->address);
    }

    return KM_OK;
}
