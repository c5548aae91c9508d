/* SPDX-License-Identifier: Apache-2.0
 *
 * A small HTTP server for local monitoring. It has no authentication, so it listens only on a
 * loopback address and allows only a few short connections.
 */
#ifndef KM_NET_HTTP_H
#define KM_NET_HTTP_H

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>

struct km_http_page {
    const char *path; /* "/metrics"; NULL ends a list of pages */
    const char *type; /* Content-Type */
    /* Writes the page to `out`. Returns true for status 200, or false for 503 (Service
     * Unavailable). Runs on the HTTP thread. */
    bool (*write)(void *arg, FILE *out);
};

/* Returns a non-blocking socket that listens on `address` (host:port), or -1 with `error`. Refuses
 * an address that is not a loopback address. */
int km_http_listen(const char *address, struct km_error *error);

struct km_http;

/* Starts serving on `address` (host:port). `pages` and `arg` are borrowed until km_http_close.
 * Errors, with `error`: KM_ERR_NET (cannot listen, or not a loopback address), KM_ERR_NOMEM. */
enum km_err km_http_open(const char *address, const struct km_http_page *pages, void *arg,
                         struct km_http **ret, struct km_error *error) KM_CHECKED;

/* Waits for a page that is being written, then stops and frees the server. `http` may be NULL. */
void km_http_close(struct km_http *http);

#endif
