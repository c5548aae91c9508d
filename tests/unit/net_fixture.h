/* SPDX-License-Identifier: Apache-2.0
 *
 * Front doors and clients in one process: a server whose handler answers Random with that many
 * bytes and Use with the data it got.
 */
#ifndef KM_TESTS_UNIT_NET_FIXTURE_H
#define KM_TESTS_UNIT_NET_FIXTURE_H

#include "common/client/client.h"
#include "common/wire/sp.h"
#include "server/net/client_listener.h"
#include "tests/unit/pki.h"
#include "tests/unit/wait.h"

#include <pthread.h>
#include <stdatomic.h>

struct net_fixture {
    struct pki pki, foreign; /* the cluster's CA, and somebody else's */
};
extern struct net_fixture net_fixture; /* from net_fixture_setup to net_fixture_teardown, which are
                                          a group's set-up and teardown; 0 */
int net_fixture_setup(void **state);
int net_fixture_teardown(void **state);

struct net_server {
    struct km_client_listener *listener;
    int port;
    char name[16];
    atomic_int delay_ms;       /* > 0: answers that much later, on another thread */
    atomic_int verdict;        /* Kmw__Reply__Verdict of the answers to come */
    atomic_bool holds_replies; /* replies are withheld until this is cleared */
    atomic_bool lacks_hsm;
    atomic_int missing_key; /* its HSM lacks the keys whose id begins with this byte; 0: none */
    atomic_int n_calls;
    atomic_int concurrency; /* as Reply.concurrency */
    atomic_int n_batched;
    atomic_bool is_old,
        refuses_last_in_batch; /* knows no Batch; answers BUSY to the last request of each */
    atomic_int n_late;         /* threads that have yet to answer */
    uint64_t index;
    char last_identity[KM_IDENTITY_MAX]; /* under a lock: net_assert_identity */
};
/* Returns a loopback port that stays reserved for this process, also while no server listens. */
int net_free_port(void);
void net_server_start(struct net_server *server, const char *name, int port);
/* The same with these two limits of struct km_client_listener_conf. */
void net_server_start_limited(struct net_server *server, const char *name, int port,
                              unsigned connections_max, size_t buffer_bytes_max);
void net_server_stop(struct net_server *server);
/* Asserts who asked last. */
void net_assert_identity(struct net_server *server, const char *uri);

/* A client with the certificate `who` for `n` servers, with timeouts that only a hang reaches. */
struct km_client *net_client(const char *who, struct net_server *servers, size_t n);
/* The same with a timeout for each call, of which one attempt may use half. The caller frees it. */
struct km_client *net_client_with_timeout(const char *who, struct net_server *servers, size_t n,
                                          unsigned timeout_ms);
/* Calls that check what comes back. */
enum km_err net_random(struct km_client *client, size_t len);
enum km_err net_echo(struct km_client *client, size_t len);

/* A TCP connection from 127.0.0.1, or 127.0.0.2. */
int net_connect(int port, bool is_other_source);

/* An authenticated connection to misuse. */
struct net_raw {
    struct km_sp sp;
    struct km_channel *channel;
    uint32_t id;
};
void net_raw_open(struct net_raw *raw, const char *who, const char *server, int port);
void net_raw_send(struct net_raw *raw, const char *data, size_t len);
bool net_raw_is_closed(struct net_raw *raw, int within_ms);
void net_raw_close(struct net_raw *raw);

#endif
