/* SPDX-License-Identifier: Apache-2.0
 *
 * The HTTP server of the agent and the console. It listens on loopback or on a Unix socket, has a
 * thread for each connection, and authenticates requests by a bearer token.
 */
#pragma once

#include "common/net/admission.h"
#include "common/util/error.h"
#include "common/util/secret.h"

#include <microhttpd.h>

struct local_http {
    /* The caller sets these, and zeroes the rest. */
    MHD_AccessHandlerCallback on_request;
    MHD_RequestCompletedCallback on_request_end; /* may be NULL */
    void *arg;                                   /* of on_request */
    const struct km_secret *bearer_token;        /* borrowed */

    int fd;             /* the listening socket: from local_http_listen, or a Unix socket */
    char authority[64]; /* the numeric HOST:PORT that it listens on */
    struct MHD_Daemon *daemon;
    struct km_admission admission;
};

/* Sets `fd` and `authority` for `address` (HOST:PORT; port 0 stands for any). Errors: KM_ERR_NET
 * (cannot listen, or not a loopback address). */
enum km_err local_http_listen(struct local_http *http, const char *address,
                              struct km_error *error) KM_CHECKED;

/* Starts serving on `fd`, and takes it. `http` must not move until local_http_close. Errors:
 * KM_ERR_NOMEM. */
enum km_err local_http_start(struct local_http *http, struct km_error *error) KM_CHECKED;

/* Waits for the requests in progress, and stops the server. */
void local_http_close(struct local_http *http);

/* Compares `token`, which may be NULL, with the bearer token in constant time. If they are equal,
 * returns true, and new connections no longer displace this one. */
bool local_http_authenticate(struct local_http *http, struct MHD_Connection *connection,
                             const char *token);

/* Returns the connection's socket (borrowed). */
int local_http_socket(struct MHD_Connection *connection);
