/* SPDX-License-Identifier: Apache-2.0
 *
 * One HTTP request and its response on a non-blocking socket. Private to http.c, and runs on its
 * thread.
 */
#ifndef KM_NET_HTTP_EXCHANGE_H
#define KM_NET_HTTP_EXCHANGE_H

#include "server/net/http.h"

#include <sys/socket.h>

struct km_http_exchange;

/* Returns an exchange with `peer`, or NULL when out of memory. It takes a reference to `tls`; NULL
 * selects plain HTTP. `fd`, `pages` and `arg` are borrowed. */
struct km_http_exchange *km_http_exchange_new(int fd, const struct sockaddr *peer,
                                              struct km_tls *tls, const struct km_http_page *pages,
                                              void *arg);

/* Frees the exchange. NULL is allowed. */
void km_http_exchange_free(struct km_http_exchange *exchange);

/* Reads or writes what the socket allows. Returns the event to wait for, POLLIN or POLLOUT, or 0
 * once the exchange is complete or has failed. */
short km_http_exchange_advance(struct km_http_exchange *exchange);

#endif
