/* SPDX-License-Identifier: Apache-2.0
 *
 * The client's connections: idle connections, new connections, TLS session tickets and the
 * health of each server. Servers are identified by their index in the configuration, and
 * deadlines are in km_now_ms time.
 *
 * Thread-safe. In a forked child, the first call closes the inherited sockets without writing to
 * them (process_state.h). Addresses, tickets and server health are inherited.
 */
#ifndef KM_COMMON_CLIENT_POOL_H
#define KM_COMMON_CLIENT_POOL_H

#include "common/client/client.h"
#include "common/wire/sp.h"

#include <stdatomic.h>

/* If a server has not sent its greeting after this time, a second server is dialed as well. */
#define KM_CONNECT_RACE_MS 30

/* How often the connection timeout doubles within one call. */
#define KM_CONNECT_DOUBLINGS_MAX 6

/* The failures of one call on each server, for its log line. */
struct km_failures {
    unsigned n[KM_SERVERS_MAX];
    enum km_err err[KM_SERVERS_MAX];
    char reason[KM_SERVERS_MAX][160];
};

struct km_conn {
    struct km_conn *next;
    unsigned server;
    struct km_sp sp;
    struct km_channel *channel;
    int64_t created_ms;
    unsigned rtt_us; /* the round-trip time of the network */
    unsigned generation;
    int64_t discard_until; /* when to stop waiting for an unwanted reply; 0 if none is due */
    atomic_int *slot;      /* its place in the process state's list of descriptors */
};

struct km_pool;
struct km_batch_queue;

/* Creates a pool that borrows `conf` and holds a reference to `tls`. An address that cannot be
 * resolved now is resolved again when it is needed. Errors: KM_ERR_NOMEM. */
enum km_err km_pool_new(const struct km_client_conf *conf, struct km_tls *tls,
                        struct km_pool **ret) KM_CHECKED;

/* Closes the idle connections and frees the pool, which may be NULL. */
void km_pool_free(struct km_pool *pool);

/* Calls km_tls_reload. If the certificates have been renewed, discards the connections and tickets
 * that were made with the old ones. */
void km_pool_reload_tls(struct km_pool *pool, bool may_change_identity);

/* Returns a new reference to the certificates in use, or NULL if out of memory. */
struct km_tls *km_pool_tls(struct km_pool *pool);

/* Records a failed attempt on `server` and its cause. */
void km_failures_add(struct km_failures *failures, unsigned server, enum km_err err,
                     const char *format, ...) __attribute__((format(printf, 4, 5)));

/* Writes the order in which to try the servers to `ret`, which has KM_SERVERS_MAX elements: the
 * client's zone, other zones, avoided servers, and last those in the bit set `without_key`. With
 * `needs_hsm`, servers that recently had no HSM count as avoided. */
void km_pool_order(struct km_pool *pool, bool needs_hsm, uint32_t without_key, unsigned *ret);

/* Records that `server` has no working HSM. The record expires after a second. */
void km_pool_note_no_hsm(struct km_pool *pool, unsigned server);

/* Tries `server` last for the next `ms`. If `ms` is 0, the time doubles with each consecutive
 * failure. */
void km_pool_avoid(struct km_pool *pool, unsigned server, unsigned ms);

/* Records that `server` has answered, and stops avoiding it. */
void km_pool_note_success(struct km_pool *pool, unsigned server);

/* Returns an idle connection to `server`, which the caller then owns, or NULL. */
struct km_conn *km_pool_take(struct km_pool *pool, unsigned server);

/* Opens a connection, including the TLS handshake, to `first`, or to `second` (-1 for none) if
 * `first` is slow and `second` greets sooner. A server that fails is recorded in `failures` and
 * avoided. `watched` may be NULL; if it becomes readable, the function returns KM_ERR_BUSY and
 * records no failure. Other errors: KM_ERR_NET, KM_ERR_TIMEOUT, KM_ERR_TLS, KM_ERR_IDENTITY,
 * KM_ERR_PROTO, KM_ERR_NOMEM. */
enum km_err km_pool_dial(struct km_pool *pool, unsigned first, int second, int64_t deadline,
                         const struct km_sp *watched, struct km_failures *failures,
                         struct km_conn **ret) KM_CHECKED;

/* Returns a connection whose reply is no longer wanted, because another server answered first.
 * It is reused after that reply has arrived. `is_late` means that its server had the request
 * first; a server that is often late is avoided. */
void km_pool_put_pending(struct km_pool *pool, struct km_conn *conn, bool is_late);

/* Returns a connection to the pool, which takes ownership of it. */
void km_pool_put(struct km_pool *pool, struct km_conn *conn);

/* Closes and frees a connection. */
void km_pool_drop(struct km_pool *pool, struct km_conn *conn);

/* Returns this process's batch queue, or NULL if out of memory. */
struct km_batch_queue *km_pool_batch_queue(struct km_pool *pool);

/* Closes the idle connections to `server`, or to all servers if it is -1. Connections that are
 * in use are closed when they are returned. */
void km_pool_clear(struct km_pool *pool, int server);

#endif
