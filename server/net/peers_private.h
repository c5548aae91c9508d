/* SPDX-License-Identifier: Apache-2.0
 *
 * Inside of the link to the other servers: what peers.c (the link, the loop's side), peer_out.c
 * (the servers that we dial) and peer_in.c (our listener) share. Nobody else includes it.
 */
#ifndef KM_NET_PEERS_PRIVATE_H
#define KM_NET_PEERS_PRIVATE_H

#include "server/net/peers.h"

#include "server/net/hello.h"
#include "server/net/listener.h"
#include "server/net/remote_address.h"
#include "server/util/log_limiter.h"

#include <pthread.h>

#define WRONG_ID_FORMAT "it says that it is server %llu: which id is in its server.conf?"

enum {
    LENGTH_PREFIX_LEN = 4, /* before each message */
    HANDSHAKE_MS = 5000,
};

/* What a thread of the listener hands to the loop. */
struct peer_event {
    struct peer_event *next;
    uint64_t id;
    enum { EVENT_MESSAGE, EVENT_ERROR, EVENT_MISMATCH } kind; /* the last two carry a string */
    size_t len;
    uint8_t data[];
};

struct member {
    uint64_t id;
    char name[KM_NAME_MAX + 1];
    bool is_bound;
    uint8_t member_key[KM_MEMBER_KEY_LEN];
};

struct peers {
    struct km_link link;
    uv_loop_t *loop;
    uint64_t self;
    EVP_PKEY *member_key;
    const struct km_link_events *events;
    void *arg;
    uv_async_t async;
    uv_timer_t timer;
    unsigned refs; /* the two handles and each peer */
    void (*on_close)(void *arg);
    void *close_arg;
    struct km_tls *client_tls;
    struct outbound *outbound;
    struct km_listener *listener;
    struct km_log_limiter limiter; /* any thread */

    pthread_mutex_t lock; /* all below */
    bool is_closing;
    struct km_hello hello; /* this server's; written on the loop thread */
    struct km_tls *server_tls;
    struct peer_event *events_head, **events_tail;
    size_t queued_bytes;
    struct inbound *inbound;
    pthread_cond_t all_closed;
    struct member *members;
    size_t n_members;
};

/* Queues an peer_event for the loop; false when the loop is too far behind or is closing: the
 * connection must go. With peers->lock held. [any thread] */
bool km_peers_post(struct peers *peers, int kind, uint64_t id, const uint8_t *data, size_t len);
/* Tells who listens, unless the link is closing. Loop thread, never from within a call of the
 * link's user. */
void km_peers_notify_state(struct peers *peers, uint64_t id, bool is_up);
void km_peers_notify_error(struct peers *peers, uint64_t id, const char *reason);
void km_peers_notify_mismatch(struct peers *peers, uint64_t id, const char *reason,
                              bool is_excluded);
/* Decides on a verified hello from the server `name`. On the loop thread, or with peers->lock held.
 */
enum km_hello_verdict km_peers_check_hello(const struct peers *peers, const char *name,
                                           const struct km_hello *hello);
/* Frees `peers` after the last one. */
void km_peers_unref(struct peers *peers);

/* The servers that we dial (peer_out.c); loop thread. Who is dialled: the `n` members but
 * ourselves; 0: nobody any more. */
void km_outbound_set_members(struct peers *peers, const struct km_link_member *members, size_t n);
/* Queues a message if the server `id` is up, or drops it; `data` stays the caller's. */
void km_outbound_send(struct peers *peers, uint64_t id, const uint8_t *data, size_t len);
/* Closes all outgoing connections; they are opened again with a new hello. */
void km_outbound_reconnect(struct peers *peers);
/* Now and then: pings; closes connections that are dead or too old. */
void km_outbound_tick(struct peers *peers);

/* Our listener (peer_in.c). Errors: as km_listener_open. */
enum km_err km_inbound_open(struct peers *peers, const char *address,
                            struct km_error *error) KM_CHECKED;
/* Closes connections that km_peers_check_hello no longer accepts. */
void km_inbound_check(struct peers *peers);
/* When the member `id` last sent something on its own connection; 0: it has none. */
int64_t km_inbound_last_received_ms(struct peers *peers, uint64_t id);
/* km_link_ops.get_keys for another server. */
bool km_inbound_get_keys(struct peers *peers, uint64_t id, struct km_link_keys *ret);
/* Closes the listener and all its connections. */
void km_inbound_close(struct peers *peers);

#endif
