/* SPDX-License-Identifier: Apache-2.0
 *
 * Connections to the configured servers: idle ones kept, new ones opened (two servers raced),
 * resumption tickets, what is known about dead servers, and the fork rule. client.c decides who is
 * asked; this file gets it a connection.
 *
 * Thread-safe. Each function notices a new pid first: a child gets a process of its own (lock, idle
 * connections) and closes the inherited sockets without writing; addresses, tickets and what is
 * known about servers pass on.
 */
#ifndef KM_COMMON_CLIENT_POOL_H
#define KM_COMMON_CLIENT_POOL_H

#include "common/client/client.h"
#include "common/wire/sp.h"

#include <stdatomic.h>

#define KM_CONNECT_RACE_MS 30 /* a server that has not greeted by then is raced by the next one */
#define KM_CONNECT_DOUBLINGS_MAX                                    \
    6 /* the time to connect doubles with each try, this many times \
       */

/* Why each server was of no use to one call, for its one line in the log. */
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
    unsigned rtt_us; /* there and back, without the server's work */
    unsigned generation;
    int64_t discard_until; /* a reply is still due, and will be thrown away; 0: none */
    atomic_int *slot;      /* where a forked child finds the descriptor */
};

struct km_pool;
struct km_batch_queue;

/* Resolves the addresses in `conf` (borrowed; what cannot be resolved now is tried again when it is
 * needed). `tls` is referenced. */
enum km_err km_pool_new(const struct km_client_conf *conf, struct km_tls *tls,
                        struct km_pool **ret) KM_CHECKED;
void km_pool_free(struct km_pool *pool);

/* New connections use `tls` from now on; tickets made with the old certificate are forgotten. */
void km_pool_set_tls(struct km_pool *pool, struct km_tls *tls);
/* Returns a new reference to the certificates in use, or NULL if out of memory. */
struct km_tls *km_pool_tls(struct km_pool *pool);

/* Notes in `failures` that `server` was of no use, and why. */
void km_failures_add(struct km_failures *failures, unsigned server, enum km_err err,
                     const char *format, ...) __attribute__((format(printf, 4, 5)));

/* The order in which to ask: own zone first, servers to be avoided last, and if the request needs
 * an HSM those that lately had none with them. The servers in the bit set `without_key` come after
 * all others. `ret` has room for all servers. */
void km_pool_order(struct km_pool *pool, bool needs_hsm, uint32_t without_key, unsigned *ret);
/* `server` has no HSM that works now; it is asked again a second later, since it may come back. */
void km_pool_note_no_hsm(struct km_pool *pool, unsigned server);
/* `server` was no good: avoid it for `ms`, or (0) for a time that doubles with each failure in a
 * row. */
void km_pool_avoid(struct km_pool *pool, unsigned server, unsigned ms);
void km_pool_note_success(struct km_pool *pool, unsigned server);

/* An idle connection to `server`, the caller's now, or NULL. */
struct km_conn *km_pool_take(struct km_pool *pool, unsigned server);

/* Opens a connection to `first`, or to `second` (-1: nobody) if that one greets while `first` is
 * late, with TLS done. Failures are noted in `failures` and avoided. `watched`: a connection whose
 * reply is waited for as well; NULL: none. Errors: KM_ERR_NET, KM_ERR_TIMEOUT, KM_ERR_TLS,
 * KM_ERR_IDENTITY, KM_ERR_PROTO, KM_ERR_NOMEM; KM_ERR_BUSY: `watched` has something to say, and
 * nobody is blamed. */
enum km_err km_pool_dial(struct km_pool *pool, unsigned first, int second, int64_t deadline,
                         const struct km_sp *watched, struct km_failures *failures,
                         struct km_conn **ret) KM_CHECKED;

/* Gives a connection back whose last reply is still due: somebody else's was faster. It is used
 * again once that has come. `is_late`: its server was asked first; one that is late again and again
 * is avoided for a while. */
void km_pool_put_pending(struct km_pool *pool, struct km_conn *conn, bool is_late);

/* Gives a connection back for others to use, or closes it. Both end the caller's ownership. */
void km_pool_put(struct km_pool *pool, struct km_conn *conn);
void km_pool_drop(struct km_pool *pool, struct km_conn *conn);

/* This process's line of requests that may travel together (batch.h); NULL: out of memory. */
struct km_batch_queue *km_pool_batch_queue(struct km_pool *pool);

/* Closes the idle connections to `server` (it was restarted), or to all of them (-1), and those in
 * use when they come back. */
void km_pool_clear(struct km_pool *pool, int server);

#endif
