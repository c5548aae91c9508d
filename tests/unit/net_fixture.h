/* SPDX-License-Identifier: Apache-2.0
 *
 * Client listeners and clients in one process. The server answers a Random request with that many
 * bytes, a CryptoRequest with the data that it received, and a ServerList with its own name and an
 * offer of endorsements. All functions assert on failure.
 */
#pragma once

#include "common/client/client.h"
#include "common/wire/sp.h"
#include "server/net/client_listener.h"
#include "tests/unit/pki.h"
#include "tests/unit/wait.h"

#include <pthread.h>
#include <stdatomic.h>

struct net_fixture {
    struct pki pki;     /* the cluster's CA */
    struct pki foreign; /* an unrelated CA */
};

/* Valid between the setup and the teardown. */
extern struct net_fixture net_fixture;

/* cmocka group fixtures that create and remove the certificates. They return 0. */
int net_fixture_setup(void **state);
int net_fixture_teardown(void **state);

struct net_server {
    struct km_client_listener *listener;
    char host[48]; /* where clients look for it; empty for 127.0.0.1 */
    int port;
    char name[16];
    atomic_int delay_ms;       /* if positive, replies that much later on another thread */
    atomic_int verdict;        /* Kmw__Reply__Verdict of the following replies */
    atomic_bool holds_replies; /* replies are withheld until this is cleared */
    atomic_int n_before_hold;  /* but not those to the first this many calls */
    atomic_int n_blocking;  /* the first this many calls occupy their I/O threads until it is 0 */
    atomic_int n_own_calls; /* the calls on the listener's own threads, not on borrowed ones */
    atomic_bool admits_anonymous; /* as if the policy had `issuers` */
    atomic_bool has_no_lease;     /* it lists no servers, and replies RETRY_OTHER to all else */
    atomic_bool has_no_leader;    /* likewise, but it lists itself */
    atomic_bool lacks_hsm;
    atomic_int missing_key; /* keys whose id starts with this byte are missing; 0 for none */
    atomic_int n_calls;
    atomic_int concurrency; /* the value of Reply.concurrency */
    atomic_int slow_ms;     /* the value of Reply.slow_ms */
    atomic_int n_batched;
    atomic_bool is_old;                /* does not support Batch requests */
    atomic_bool refuses_batches;       /* replies BUSY to each batch as a whole */
    atomic_bool refuses_last_in_batch; /* replies BUSY to the last request of each batch */
    atomic_int n_late;                 /* threads that have not replied yet */
    uint64_t index;
    char last_identity[KM_IDENTITY_MAX]; /* locked; read it with net_assert_identity */
};

/* Returns a loopback port that stays reserved for this process, also while no server listens. */
int net_free_port(void);

/* Starts a listener with the server certificate `name`. */
void net_server_start(struct net_server *server, const char *name, int port);

/* The same on another address than 127.0.0.1. */
void net_server_start_at(struct net_server *server, const char *name, const char *host, int port);

/* As net_server_start, with these two limits of struct km_client_listener_conf. */
void net_server_start_limited(struct net_server *server, const char *name, int port,
                              unsigned connections_max, size_t buffer_bytes_max);

/* Closes the listener and waits for delayed replies. */
void net_server_stop(struct net_server *server);

/* These start and stop the servers a, b and c. */
void net_start_three(struct net_server servers[3]);
void net_stop_three(struct net_server servers[3]);

/* Simulates a stopped server: the kernel accepts connections, but no handshake follows. Returns
 * the listening socket, which the caller closes. */
int net_start_stopped(struct net_server *server, const char *name);

/* Returns whether a connection is waiting at `listener`, or arrives in time. */
bool net_is_dialed(int listener, int within_ms);

/* Waits for a connection at `listener`, without accepting it. */
void net_wait_for_connection(int listener);

/* Reads from an accepted connection until the TLS handshake starts. */
void net_wait_for_client_hello(int fd);

/* Ends the next connection, and waits until the client has noticed and closed its end. */
void net_drop_handshake(int listener);

/* Asserts the identity of the last request. */
void net_assert_identity(struct net_server *server, const char *uri);

/* Creates a client of `n` servers with the certificate `who`, and with very long timeouts. */
struct km_client *net_client(const char *who, struct net_server *servers, size_t n);

/* The same with a timeout for each call, of which one attempt may use half. The caller frees it. */
struct km_client *net_client_with_timeout(const char *who, struct net_server *servers, size_t n,
                                          unsigned timeout_ms);

/* These make a call with `len` bytes and verify the reply. They return the call's error. */
enum km_err net_random(struct km_client *client, size_t len);
enum km_err net_echo(struct km_client *client, size_t len);

/* Opens a TCP connection from the address 127.0.0.1 plus `host`. */
int net_connect(int port, int host);

/* An authenticated connection without the client library, for violating the protocol. */
struct net_raw {
    struct km_sp sp;
    struct km_channel *channel;
    uint32_t id;
};

/* Connects with the certificate `who`, or none for NULL, and expects the server name `server`. */
void net_raw_open(struct net_raw *raw, const char *who, const char *server, int port);

/* As net_raw_open, with an offer of streaming. */
void net_raw_open_streaming(struct net_raw *raw, const char *who, const char *server, int port);

/* Sends one request without waiting for a reply. */
void net_raw_send(struct net_raw *raw, const char *data, size_t len);

/* Discards input, and returns whether the server closes the connection in time. */
bool net_raw_is_closed(struct net_raw *raw, int within_ms);

/* Closes the connection and frees its channel. */
void net_raw_close(struct net_raw *raw);
