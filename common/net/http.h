/* SPDX-License-Identifier: Apache-2.0
 *
 * A small HTTP server for monitoring. On a loopback address it speaks plain HTTP. On any other
 * address it speaks TLS with its own certificate, and accepts but does not demand a client's.
 */
#pragma once

#include "common/net/admission.h"
#include "common/wire/channel.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>

enum km_http_status {
    KM_HTTP_OK = 200,
    KM_HTTP_FORBIDDEN = 403,
    KM_HTTP_UNAVAILABLE = 503,
};

struct km_http_caller {
    bool is_local;                      /* the server listens on a loopback address */
    const struct km_identity *identity; /* of a valid certificate, perhaps revoked; or NULL */
};

struct km_http_page {
    const char *path; /* "/metrics"; NULL ends a list of pages */
    const char *type; /* Content-Type */
    /* Writes the page, or the reason for a refusal, to `out`. Runs on the HTTP thread. */
    enum km_http_status (*write)(void *arg, const struct km_http_caller *caller, FILE *out);
};

/* Returns a non-blocking socket that listens on `address` (host:port), or -1 with `error`. */
int km_tcp_listen(const char *address, struct km_error *error);

/* True if the socket is bound to a loopback address. */
bool km_socket_is_loopback(int fd);

struct MHD_Connection;

/* Adds a new connection of libmicrohttpd to `admission`, whose closer must be km_http_evict.
 * Returns its entry for km_http_release, or NULL after shutting it down for lack of memory. */
struct km_admission_entry *km_http_admit(struct km_admission *admission,
                                         struct MHD_Connection *connection,
                                         struct km_remote_source source);

/* Shuts down the socket of an entry from km_http_admit. */
void km_http_evict(struct km_admission_entry *entry, enum km_close_cause cause);

/* Removes and frees `entry`, which may be NULL. Call it on MHD_CONNECTION_NOTIFY_CLOSED, which
 * comes before the library closes the socket. */
void km_http_release(struct km_admission *admission, struct km_admission_entry *entry);

struct km_http;

/* Starts serving on `address` (host:port). Takes a reference to `tls`, which verifies clients, and
 * keeps the port's certificate in `data_dir`. If both are NULL, every address is treated like a
 * loopback address. `pages` and `arg` are borrowed until km_http_close. Errors, with `error`:
 * KM_ERR_NET (cannot listen or start), KM_ERR_NOMEM, and those of km_http_tls_load. */
enum km_err km_http_open(const char *address, struct km_tls *tls, const char *data_dir,
                         const struct km_http_page *pages, void *arg, struct km_http **ret,
                         struct km_error *error) KM_CHECKED;

/* Makes new requests use `tls`, and takes a reference to it. If its key is new, so is the port's
 * certificate. Logs errors. `http` may be NULL. One thread at a time. */
void km_http_set_tls(struct km_http *http, struct km_tls *tls);

/* Waits for a page that is being written, then stops and frees the server. `http` may be NULL. */
void km_http_close(struct km_http *http);
