/* SPDX-License-Identifier: Apache-2.0
 *
 * A gRPC server on a Unix socket that only this user and root can connect to.
 */
#ifndef KM_AGENT_KMS_GRPC_SERVER_H
#define KM_AGENT_KMS_GRPC_SERVER_H

#include "agent/kms/grpc.h"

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

#endif
