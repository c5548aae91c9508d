/* SPDX-License-Identifier: Apache-2.0
 *
 * Accepts HTTP connections and polls them on one thread. Anybody may connect, so every connection
 * has a fixed deadline, and at a limit the source with the most connections loses its oldest one.
 * docs/internals/decisions.md explains why no HTTP library is used.
 */
#include "config.h"

#include "server/net/http.h"

#include "common/util/clock.h"
#include "common/wire/sp.h"
#include "server/net/http_exchange.h"
#include "server/net/remote_address.h"
#include "server/util/thread.h"

#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define ACCEPTS_PER_ROUND 256
#define ROUND_MS 1000       /* the longest wait, and so the precision of deadlines */
#define ACCEPT_PAUSE_MS 100 /* after accept has failed for lack of descriptors or memory */

struct connection {
    int fd;
    short events; /* to wait for */
    int64_t deadline_ms;
    struct sockaddr_storage peer;
    struct km_remote_source source;
    struct km_http_exchange *exchange; /* NULL until data arrives */
};

struct km_http {
    int fd;
    bool is_local;
    const struct km_http_page *pages;
    void *arg;
    pthread_t thread;
    atomic_bool is_stopping;

    pthread_mutex_t lock; /* for `tls` */
    struct km_tls *tls;

    /* Only the thread uses these. */
    struct connection connections[KM_HTTP_CONNECTIONS_MAX]; /* oldest first */
    size_t n_connections;
};

/* --- connections --- */

static void close_connection(struct km_http *http, size_t i)
{
    struct connection *connection = &http->connections[i];

    km_http_exchange_free(connection->exchange);
    close(connection->fd);

    http->n_connections--;
    memmove(connection, connection + 1, (http->n_connections - i) * sizeof(*connection));
}

/* Returns the number of connections from `source`, and the index of the oldest if there is one. */
static size_t count_connections(const struct km_http *http, const struct km_remote_source *source,
                                size_t *ret_oldest)
{
    size_t n = 0;

    for (size_t i = 0; i < http->n_connections; i++)
        if (memcmp(&http->connections[i].source, source, sizeof(*source)) == 0 && n++ == 0)
            *ret_oldest = i;
    return n;
}

static void make_room(struct km_http *http, const struct km_remote_source *source)
{
    size_t victim = 0;
    size_t most = count_connections(http, source, &victim);

    if (most >= KM_HTTP_CONNECTIONS_PER_SOURCE) {
        close_connection(http, victim);
        return;
    }

    if (http->n_connections < KM_HTTP_CONNECTIONS_MAX)
        return;

    for (size_t i = 0; i < http->n_connections; i++) {
        size_t oldest = 0;
        size_t n = count_connections(http, &http->connections[i].source, &oldest);

        if (n > most) {
            most = n;
            victim = oldest;
        }
    }

    close_connection(http, victim);
}

static void accept_connections(struct km_http *http)
{
    for (int i = 0; i < ACCEPTS_PER_ROUND; i++) {
        struct connection new = {.events = POLLIN, .deadline_ms = km_now_ms() + KM_HTTP_TIMEOUT_MS};
        struct sockaddr *peer = (struct sockaddr *)&new.peer;
        socklen_t len = sizeof(new.peer);

        new.fd = accept4(http->fd, peer, &len, SOCK_CLOEXEC | SOCK_NONBLOCK);
        if (new.fd < 0) {
            if (errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM)
                (void)poll(NULL, 0, ACCEPT_PAUSE_MS);
            return;
        }

        new.source = km_remote_source_of(peer);
        make_room(http, &new.source);
        http->connections[http->n_connections++] = new;
    }
}

static void advance(struct km_http *http, struct connection *connection)
{
    if (!connection->exchange) {
        pthread_mutex_lock(&http->lock);
        connection->exchange =
            km_http_exchange_new(connection->fd, (struct sockaddr *)&connection->peer,
                                 http->is_local ? NULL : http->tls, http->pages, http->arg);
        pthread_mutex_unlock(&http->lock);
    }

    connection->events = connection->exchange ? km_http_exchange_advance(connection->exchange) : 0;
}

static void run_round(struct km_http *http)
{
    struct pollfd polled[KM_HTTP_CONNECTIONS_MAX + 1];
    size_t n = http->n_connections;

    for (size_t i = 0; i < n; i++)
        polled[i] = (struct pollfd){http->connections[i].fd, http->connections[i].events, 0};
    polled[n] = (struct pollfd){http->fd, POLLIN, 0};

    if (poll(polled, n + 1, ROUND_MS) < 0)
        return;

    /* Backwards, because closing a connection moves the later ones. */
    for (size_t i = n; i-- > 0;) {
        struct connection *connection = &http->connections[i];

        if (polled[i].revents != 0)
            advance(http, connection);
        if (connection->events == 0 || km_now_ms() >= connection->deadline_ms)
            close_connection(http, i);
    }

    if (polled[n].revents != 0)
        accept_connections(http);
}

static void *run(void *arg)
{
    struct km_http *http = arg;

    while (!http->is_stopping)
        run_round(http);

    while (http->n_connections > 0)
        close_connection(http, http->n_connections - 1);
    return NULL;
}

/* --- opening and closing --- */

/* Returns a non-blocking listening socket, or -1 with `error`. */
static int listen_on(const char *address, struct km_error *error)
{
    const int on = 1;
    char host[256];
    const char *port;
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM,
                                   .ai_flags = AI_PASSIVE | AI_NUMERICSERV};
    struct addrinfo *found = NULL;
    int gai = EAI_NONAME;

    if (km_address_split(address, host, sizeof(host), &port))
        gai = getaddrinfo(host, port, &hints, &found);
    if (gai != 0) {
        km_error_set(error, "%s: %s", address, gai_strerror(gai));
        return -1;
    }

    int fd = socket(found->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0 || setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) != 0 ||
        bind(fd, found->ai_addr, found->ai_addrlen) != 0 || listen(fd, SOMAXCONN) != 0) {
        km_error_set(error, "%s: %s", address, strerror(errno));
        if (fd >= 0)
            close(fd);
        fd = -1;
    }

    freeaddrinfo(found);
    return fd;
}

static bool is_loopback(int fd)
{
    union {
        struct sockaddr any;
        struct sockaddr_in v4;
        struct sockaddr_in6 v6;
    } at = {0};

    socklen_t len = sizeof(at);
    if (getsockname(fd, &at.any, &len) != 0)
        return false;

    if (at.any.sa_family == AF_INET6)
        return IN6_IS_ADDR_LOOPBACK(&at.v6.sin6_addr);
    return ntohl(at.v4.sin_addr.s_addr) >> IN_CLASSA_NSHIFT == IN_LOOPBACKNET;
}

int km_http_listen(const char *address, struct km_error *error)
{
    int fd = listen_on(address, error);

    if (fd >= 0 && !is_loopback(fd)) {
        km_error_set(error,
                     "%s: the address for HTTP must be a loopback address, such as 127.0.0.1",
                     address);
        close(fd);
        return -1;
    }

    return fd;
}

static void free_server(struct km_http *http)
{
    close(http->fd);
    km_tls_unref(http->tls);
    pthread_mutex_destroy(&http->lock);
    free(http);
}

enum km_err km_http_open(const char *address, struct km_tls *tls, const struct km_http_page *pages,
                         void *arg, struct km_http **ret, struct km_error *error)
{
    int fd = listen_on(address, error);
    if (fd < 0)
        return KM_ERR_NET;

    struct km_http *http = calloc(1, sizeof(*http));
    if (!http) {
        close(fd);
        return km_fail(error, KM_ERR_NOMEM, "%s: %s", address, km_err_text(KM_ERR_NOMEM));
    }

    http->fd = fd;
    http->is_local = is_loopback(fd);
    http->pages = pages;
    http->arg = arg;
    http->tls = km_tls_ref(tls);
    pthread_mutex_init(&http->lock, NULL);

    if (!km_thread_start(&http->thread, NULL, "km-http", run, http)) {
        km_error_set(error, "%s: cannot start a thread: %s", address, strerror(errno));
        free_server(http);
        return KM_ERR_NOMEM;
    }

    *ret = http;
    return KM_OK;
}

void km_http_set_tls(struct km_http *http, struct km_tls *tls)
{
    if (!http)
        return;

    pthread_mutex_lock(&http->lock);
    struct km_tls *old = http->tls;
    http->tls = km_tls_ref(tls);
    pthread_mutex_unlock(&http->lock);

    km_tls_unref(old);
}

void km_http_close(struct km_http *http)
{
    if (!http)
        return;

    http->is_stopping = true;
    (void)shutdown(http->fd, SHUT_RD); /* wakes the thread */
    pthread_join(http->thread, NULL);
    free_server(http);
}
