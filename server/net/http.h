/* SPDX-License-Identifier: Apache-2.0
 *
 * Pages for machines on this one, over plain HTTP: whoever gets here reads them, so only a loopback
 * address is listened on, and connections are few and short.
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
    /* Writes the page. False: its status is 503 (Service Unavailable), not 200. On a thread of its
     * own, one at a time.
     */
    bool (*write)(void *arg, FILE *out);
};

struct km_http;

/* `pages` and `arg` are borrowed until km_http_close. Errors, with `error`: KM_ERR_NET (the address
 * cannot be listened on, or is not a loopback address), KM_ERR_NOMEM. */
enum km_err km_http_open(const char *address, const struct km_http_page *pages, void *arg,
                         struct km_http **ret, struct km_error *error) KM_CHECKED;

/* Waits for a page that is being written. NULL: nothing. */
void km_http_close(struct km_http *http);

#endif
