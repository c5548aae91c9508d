/* SPDX-License-Identifier: Apache-2.0
 *
 * The server's side of one gRPC connection, for unary calls without compression. The source is
 * "gRPC over HTTP2" (doc/PROTOCOL-HTTP2.md in gRPC). One thread at a time.
 */
#pragma once

#include "common/util/error.h"

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>

#define GRPC_MESSAGE_MAX 4096 /* bytes of a request or a response */

struct grpc_call;
struct grpc_connection;

struct grpc_method {
    const char *path;
    const ProtobufCMessageDescriptor *request_type;

    /* Either calls grpc_respond, or fails with an error that selects the gRPC status. It borrows
     * `request`, and may block. */
    enum km_err (*execute)(void *arg, const void *request, struct grpc_call *call,
                           struct km_error *error);
};

struct grpc_service {
    const struct grpc_method *methods; /* ends with {0} */
    void *arg;                         /* of `execute` */
};

/* Sets the call's response to a copy of `message`, which must fit into GRPC_MESSAGE_MAX bytes. */
void grpc_respond(struct grpc_call *call, const ProtobufCMessage *message);

/* Prepares to serve the non-blocking socket `fd`. Borrows both arguments until
 * grpc_connection_free. Returns NULL if memory runs out. */
struct grpc_connection *grpc_connection_new(const struct grpc_service *service, int fd);

/* Reads from the socket, which must be readable, and executes and answers a complete call. Logs
 * failed calls. Returns false if the connection has ended, or if the peer violates HTTP/2 or does
 * not read its responses. */
bool grpc_connection_serve(struct grpc_connection *connection);

/* Wipes and frees `connection`. Accepts NULL. */
void grpc_connection_free(struct grpc_connection *connection);

/* --- grpc_server.c: a server on a Unix socket that only this user and root can connect to --- */

struct grpc_server;

/* Creates the socket `path`, replacing one on which nothing listens. Errors: KM_ERR_ARG,
 * KM_ERR_EXISTS, KM_ERR_IO. */
enum km_err grpc_server_open(const char *path, struct grpc_service service,
                             struct grpc_server **ret, struct km_error *error) KM_CHECKED;

/* Starts a thread that executes one call at a time, and inherits the caller's signal mask. Returns
 * false if that fails. */
bool grpc_server_start(struct grpc_server *server);

/* Waits for the call in progress, closes all connections and frees `server`. The socket's file
 * stays, so that no other user can take its name. Accepts NULL. */
void grpc_server_close(struct grpc_server *server);
