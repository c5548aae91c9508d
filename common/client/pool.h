/* SPDX-License-Identifier: Apache-2.0
 *
 * The client's connections: idle connections, new connections, TLS session tickets and the
 * health of each server. Servers are identified by their index in the configuration, and
 * deadlines are in km_now_ms time.
 *
 * Thread-safe. In a forked child, the first call closes the inherited sockets without writing to
 * them (process_state.c). Addresses, tickets and server health are inherited.
 */
#pragma once

#include "common/client/client.h"
#include "common/client/resolver.h"
#include "common/wire/sp.h"

#include <stdatomic.h>

#define KM_ALL_SERVERS (-1)
#define KM_SLOW_MS 100 /* a delay for which it is worth looking for a faster server */

struct km_conn {
    struct km_conn *next;
    unsigned server;
    struct km_sp sp;
    struct km_channel *channel;
    int64_t created_ms;
    int64_t idle_since_ms; /* when it was last returned to the pool; 0 if it is new */
    unsigned rtt_us;       /* the round-trip time of the network */
    unsigned generation;
    bool has_early_request; /* it was sent with the handshake, and its reply is unread */
    int64_t discard_until;  /* when to stop waiting for an unwanted reply; 0 if none is due */
    _Atomic uint64_t *slot; /* its place in the process state's list of descriptors */
};

struct km_pool;
struct km_batch_queue;

/* Creates a pool that borrows `conf` and holds a reference to `tls`. An address that cannot be
 * resolved now is resolved again when it is needed. Errors: KM_ERR_NOMEM. */
enum km_err km_pool_new(struct km_client_conf *conf, struct km_tls *tls,
                        struct km_pool **ret) KM_CHECKED;

/* Closes the idle connections and frees the pool, which may be NULL. */
void km_pool_free(struct km_pool *pool);

/* Calls km_tls_reload. If the certificates have been renewed, discards the connections and tickets
 * that were made with the old ones. */
void km_pool_reload_tls(struct km_pool *pool, bool may_change_identity);

/* Returns a new reference to the certificates in use, or NULL if out of memory. */
struct km_tls *km_pool_tls(struct km_pool *pool);

/* Returns the configuration that the pool borrows. Read its servers with km_pool_server. */
const struct km_client_conf *km_pool_conf(const struct km_pool *pool);

/* Returns a copy of the entry of `server`, which another thread may replace at any time. */
struct km_client_server km_pool_server(struct km_pool *pool, unsigned server);

/* Stores `entry` at position `server` of the configuration, and forgets any server that was there.
 * If it is another address of the server `configured` (-1 for none), it is preferred only while
 * that is unreachable. May block for a lookup. One thread at a time. Errors: KM_ERR_NOMEM. */
enum km_err km_pool_set_server(struct km_pool *pool, unsigned server,
                               const struct km_client_server *entry, int configured) KM_CHECKED;

/* Writes the order in which to try the servers to `ret`, which has KM_SERVERS_MAX elements: the
 * client's zone, other zones by distance, slow servers, spare addresses, avoided servers, and last
 * those in the bit set `without_key`. With `needs_hsm`, servers that recently had no HSM count as
 * avoided. Omits the servers in the bit set `excluded`, and returns the number of the others. */
size_t km_pool_order(struct km_pool *pool, bool needs_hsm, uint32_t without_key, uint32_t excluded,
                     unsigned *ret);

/* Returns the round-trip time of the last new connection to `server`, or 0 if there was none. */
unsigned km_pool_rtt_ms(const struct km_pool *pool, unsigned server);

/* Returns what a call loses if it must use `server`: its round trip, and more if it is slow. */
unsigned km_pool_cost_ms(const struct km_pool *pool, unsigned server);

/* Returns how much of the round trip `rtt_ms` to `server` is worth waiting for. For a slow server,
 * that is at most the round trip to the nearest other one. */
unsigned km_pool_acceptable_rtt_ms(const struct km_pool *pool, unsigned server, unsigned rtt_ms);

/* Records how quickly `server` has answered. `is_timely` means that no other server is likely to
 * have been faster. `rtt_ms` is the network's part of the time, and `slow_ms` is Reply.slow_ms. */
void km_pool_note_speed(struct km_pool *pool, unsigned server, bool is_timely, unsigned rtt_ms,
                        unsigned slow_ms);

/* Records that a request that is not hedged has taken long on `server`. Only a trial can tell
 * whether that was due to the request, so one becomes due. */
void km_pool_note_doubt(struct km_pool *pool, unsigned server);

/* True if a server is due for a trial: a hedged request that shows whether it is slow. */
bool km_pool_is_trial_due(struct km_pool *pool);

/* Returns true if a trial is due for one of the `n` servers in `order`, and moves that server to
 * the front. The caller must then make the trial. */
bool km_pool_begin_trial(struct km_pool *pool, unsigned *order, size_t n);

/* Records that `server` has no working HSM. The record expires after a second. */
void km_pool_note_no_hsm(struct km_pool *pool, unsigned server);

/* Records that the server has just answered after `took_ms`. It is then presumed to be busy rather
 * than stopped for three times as long, but at most for a second. */
void km_pool_note_latency(struct km_pool *pool, unsigned server, int64_t took_ms);

/* Returns the end of that time (km_now_ms). */
int64_t km_pool_busy_until(const struct km_pool *pool, unsigned server);

/* Tries `server` last for the next `ms`. */
void km_pool_avoid(struct km_pool *pool, unsigned server, unsigned ms);

/* Counts a failure, and avoids `server` for at least a time that doubles with each one in a row. */
void km_pool_back_off(struct km_pool *pool, unsigned server);

/* Records that connecting to `server` failed or was slow, and avoids it. */
void km_pool_note_unreachable(struct km_pool *pool, unsigned server);

/* Records that `server` has answered, and stops avoiding it. */
void km_pool_note_success(struct km_pool *pool, unsigned server);

/* Returns an idle connection to `server`, which the caller then owns, or NULL. */
struct km_conn *km_pool_take(struct km_pool *pool, unsigned server);

/* Looks up the host name of `server` again if it is unreachable and was not looked up recently, or
 * if `is_urgent` is set. If that fails, the old addresses stay. Returns the time taken in ms. */
int64_t km_pool_look_up(struct km_pool *pool, unsigned server, bool is_urgent);

/* Makes each server's next lookup due within `ms`. */
void km_pool_hasten_lookups(struct km_pool *pool, unsigned ms);

/* Copies the addresses of `server`, beginning with the one that worked last. There may be none. */
void km_pool_get_addresses(struct km_pool *pool, unsigned server, struct km_address_list *ret);

/* Starts connecting to `server` at `address`. The caller owns `*ret` and performs its greeting and
 * TLS handshake. Errors: KM_ERR_NET, KM_ERR_NOMEM. */
enum km_err km_pool_dial(struct km_pool *pool, unsigned server, const union km_address *address,
                         struct km_conn **ret, struct km_error *error) KM_CHECKED;

/* Records the round-trip time of a connection that is not open, if TCP has measured one. */
void km_pool_note_distance(struct km_pool *pool, const struct km_conn *conn);

/* Records the address, round-trip time and TLS ticket of a connection that has just been opened. */
void km_pool_note_connected(struct km_pool *pool, struct km_conn *conn,
                            const union km_address *address);

/* Returns a connection whose reply is no longer wanted, because another server answered first.
 * It is reused after that reply has arrived. `is_late` means that its server had the request
 * first; a server that is often late counts as slow. */
void km_pool_put_pending(struct km_pool *pool, struct km_conn *conn, bool is_late);

/* Returns a connection to the pool, which takes ownership of it. */
void km_pool_put(struct km_pool *pool, struct km_conn *conn);

/* Closes and frees a connection, which may be NULL. */
void km_conn_free(struct km_conn *conn);

/* Returns this process's batch queue for `kind` (hedging.h), or NULL if out of memory. */
struct km_batch_queue *km_pool_batch_queue(struct km_pool *pool, unsigned kind);

/* Closes the idle connections to `server`, or to KM_ALL_SERVERS. Connections that are
 * in use are closed when they are returned. */
void km_pool_clear(struct km_pool *pool, int server);

/* Closes the connections to `server`, or to KM_ALL_SERVERS, that have not just been used.
 * Call it when a connection was silent: a firewall that has forgotten one has forgotten others. */
void km_pool_clear_unused(struct km_pool *pool, int server);
