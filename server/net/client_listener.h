/* SPDX-License-Identifier: Apache-2.0
 *
 * The front door: the REP side of nng's wire format, one TLS channel per pipe, limits against
 * strangers (design D2). Whole authenticated messages go to `on_request`; the handler answers once,
 * at once or later, on any thread.
 */
#ifndef KM_NET_CLIENT_LISTENER_H
#define KM_NET_CLIENT_LISTENER_H

#include "common/wire/channel.h"

/* Lets two identities each exchange messages of KM_MESSAGE_MAX at the same time. */
#define KM_CLIENT_BUFFER_BYTES (640u * 1024 * 1024)

struct km_client_listener;
struct km_client_request; /* one message in work; holds its pipe */

struct km_client_listener_conf {
    const char *address;                 /* host:port */
    unsigned handshake_ms;               /* 5000 */
    unsigned unauthenticated_max;        /* unauthenticated connections in all: 256 */
    unsigned unauthenticated_per_source; /* and per source address: 32 */
    unsigned connections_max; /* of all applications: 65536, or as RLIMIT_NOFILE allows */
    size_t buffer_bytes_max;  /* for their messages of several parts: KM_CLIENT_BUFFER_BYTES */
};

/* Called on a thread that other connections wait for: must not block. `data` is borrowed until
 * km_client_listener_reply. `identity` lives as long as the request. */
typedef void (*km_client_handler)(void *arg, struct km_client_request *request,
                                  const struct km_identity *identity, const uint8_t *data,
                                  size_t len);

/* Listens. `tls` is referenced. Errors: KM_ERR_NET with `error` ("127.0.0.1:7101: address in use").
 */
enum km_err km_client_listener_open(const struct km_client_listener_conf *conf, struct km_tls *tls,
                                    km_client_handler on_request, void *arg,
                                    struct km_client_listener **ret,
                                    struct km_error *error) KM_CHECKED;

/* Whether many other connections are waiting for the handler's thread. Only during the handler's
 * call. */
bool km_client_listener_is_backlogged(const struct km_client_request *request);

/* Answers and frees `request`. `data` is borrowed. The client may be gone; that is not an error. A
 * reply that exceeds a limit is replaced by one that names the limit. [any thread] */
void km_client_listener_reply(struct km_client_request *request, const uint8_t *data, size_t len);

/* New connections use `tls` from now on (SIGHUP). [any thread] */
void km_client_listener_set_tls(struct km_client_listener *front, struct km_tls *tls);

/* Stops accepting, closes all pipes, waits for callbacks. Requests in work may still be answered
 * (into the void). */
void km_client_listener_close(struct km_client_listener *front);

/* Counters, for status and tests. [any thread] */
struct km_client_listener_counts {
    uint64_t accepted, authenticated, refused_tls, refused_limit, timed_out, malformed, requests;
    uint64_t open_now, unauthenticated_now;
};
void km_client_listener_counts(const struct km_client_listener *front,
                               struct km_client_listener_counts *ret);

#endif
