/* SPDX-License-Identifier: Apache-2.0
 *
 * The socket and the connections of a gRPC server. Its client is one API server, which makes a few
 * calls a minute, so one thread serves all connections and owns them until it is joined.
 */
#include "config.h"

#include "agent/kms/grpc.h"

#include "agent/core/unix_socket.h"
#include "common/program/values.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define CONNECTIONS_MAX 16
#define LISTENER CONNECTIONS_MAX /* its index in `sockets` */
#define SOCKET_FLAGS (SOCK_NONBLOCK | SOCK_CLOEXEC)

struct grpc_server {
    struct grpc_service service;
    pthread_t thread;
    bool is_started;
    atomic_bool is_stopping;

    struct pollfd sockets[CONNECTIONS_MAX + 1];
    struct grpc_connection *connections[CONNECTIONS_MAX];
    uint64_t last_event[CONNECTIONS_MAX]; /* a value of `n_events`; 0: the slot is free */
    uint64_t n_events;
};

/* --- connections --- */

static void close_connection(struct grpc_server *server, size_t i)
{
    grpc_connection_free(server->connections[i]);
    km_closep(&server->sockets[i].fd);

    server->sockets[i].fd = -1;
    server->connections[i] = NULL;
    server->last_event[i] = 0;
}

static void accept_connection(struct grpc_server *server)
{
    int fd = accept4(server->sockets[LISTENER].fd, NULL, NULL, SOCKET_FLAGS);
    if (fd < 0) {
        /* Without free descriptors the listener stays readable, so do not poll it at once. */
        km_log(KM_LOG_WARN, "cannot accept a gRPC connection: %s", strerror(errno));
        sleep(1);
        return;
    }

    /* Idle connections must not lock a client out, so displace the one that is idle longest. */
    size_t slot = 0;
    for (size_t i = 1; i < CONNECTIONS_MAX; i++)
        if (server->last_event[i] < server->last_event[slot])
            slot = i;
    close_connection(server, slot);

    server->sockets[slot].fd = fd;
    server->last_event[slot] = ++server->n_events;
    server->connections[slot] = grpc_connection_new(&server->service, fd);
    if (!server->connections[slot])
        close_connection(server, slot);
}

static void *run(void *arg)
{
    struct grpc_server *server = arg;

    while (!server->is_stopping) {
        if (poll(server->sockets, KM_COUNT(server->sockets), -1 /* no timeout */) < 0)
            continue;

        for (size_t i = 0; i <= LISTENER && !server->is_stopping; i++) {
            if (server->sockets[i].revents == 0)
                continue;

            if (i == LISTENER)
                accept_connection(server);
            else if (grpc_connection_serve(server->connections[i]))
                server->last_event[i] = ++server->n_events;
            else
                close_connection(server, i);
        }
    }

    return NULL;
}

/* --- the socket --- */

enum km_err grpc_server_open(const char *path, struct grpc_service service,
                             struct grpc_server **ret, struct km_error *error)
{
    int fd = -1;

    KM_TRY(unix_socket_listen(path, 0600, &fd, error));

    struct grpc_server *server = km_calloc(1, sizeof(*server));

    server->service = service;
    for (size_t i = 0; i < KM_COUNT(server->sockets); i++)
        server->sockets[i] = (struct pollfd){.fd = -1, .events = POLLIN};
    server->sockets[LISTENER].fd = fd;

    *ret = server;
    return KM_OK;
}

bool grpc_server_start(struct grpc_server *server)
{
    server->is_started = pthread_create(&server->thread, NULL, run, server) == 0;
    return server->is_started;
}

void grpc_server_close(struct grpc_server *server)
{
    if (!server)
        return;

    /* Shutting the listener down ends the thread's poll. */
    server->is_stopping = true;
    (void)shutdown(server->sockets[LISTENER].fd, SHUT_RDWR);
    if (server->is_started)
        pthread_join(server->thread, NULL);

    for (size_t i = 0; i < CONNECTIONS_MAX; i++)
        close_connection(server, i);
    close(server->sockets[LISTENER].fd);
    free(server);
}
