/* SPDX-License-Identifier: Apache-2.0
 *
 * State shared by peers.c (the km_link interface), peer_out.c (outbound connections) and
 * peer_in.c (inbound connections). Only these files include it.
 */
#pragma once

#include "server/net/peers.h"

#include "common/net/admission.h"
#include "common/util/log_limiter.h"
#include "server/net/hello.h"
#include "server/net/listener.h"

#include <pthread.h>

#define WRONG_ID_FORMAT "the server identifies itself as id %llu; check the id in its server.conf"

enum {
    LENGTH_PREFIX_LEN = 4, /* bytes before each message */
    HANDSHAKE_MS = 5000,   /* timeout for the TLS handshake and the hello */
};

/* An event that the listener's I/O thread passes to the event loop. */
struct peer_event {
    struct peer_event *prev;
    struct peer_event *next;
    uint64_t id;
    enum { EVENT_MESSAGE, EVENT_ERROR, EVENT_MISMATCH } kind; /* the last two carry a string */
    size_t len;
    uint8_t data[];
};

/* A member is dialed at one address, and behind NAT connects from another. */
enum member_source { SOURCE_DIALED, SOURCE_CONNECTED, MEMBER_SOURCES };

struct member {
    uint64_t id;
    char name[KM_NAME_MAX + 1];
    bool is_bound; /* member_key is known */
    uint8_t member_key[KM_MEMBER_KEY_LEN];
    bool has_first_key;
    uint8_t first_key[KM_TLS_KEY_LEN];
    struct km_remote_source sources[MEMBER_SOURCES]; /* the latest; zeros if there is none */
};

struct peers {
    struct km_link link; /* must be first */
    uv_loop_t *loop;
    uint64_t self;
    EVP_PKEY *member_key;
    const struct km_link_events *events;
    void *arg;
    uv_async_t async;
    uv_timer_t timer;
    unsigned refs; /* one for each of the two handles and for each outbound peer */
    void (*on_close)(void *arg);
    void *close_arg;
    struct km_tls *client_tls;
    struct outbound *outbound;
    struct km_listener *listener;
    struct km_admission admission; /* of all inbound connections; may be used on any thread */
    struct km_log_limiter limiter; /* may be used on any thread */

    pthread_mutex_t lock; /* protects the fields below */
    bool is_closing;
    struct km_hello hello; /* this server's; written on the event loop thread */
    struct km_tls *server_tls;
    struct peer_event *pending; /* oldest first */
    size_t queued_bytes;
    struct inbound *inbound; /* those whose hello was accepted, newest first */
    struct member *members;  /* NULL until the first call of set_members */
    size_t n_members;
};

/* Queues a copy of `data` as an event for the loop. Returns false if the loop is too far behind or
 * the link is closing; the caller then closes the connection. Requires peers->lock. */
bool km_peers_post(struct peers *peers, int kind, uint64_t id, const uint8_t *data, size_t len);

/* These call the corresponding km_link_events handler, unless the link is closing. Call them on the
 * event loop thread, and never from inside a km_link_ops function. */
void km_peers_notify_state(struct peers *peers, uint64_t id, bool is_up);
void km_peers_notify_error(struct peers *peers, uint64_t id, const char *reason);
void km_peers_notify_mismatch(struct peers *peers, uint64_t id, const char *reason,
                              bool is_excluded);

/* Returns the member with this id and name, or NULL. Locking is as for km_peers_check_hello. */
const struct member *km_peers_find_member(const struct peers *peers, uint64_t id, const char *name);

/* Decides whether to accept a verified hello from the server with the certificate name `name`.
 * Requires peers->lock, except on the event loop thread. */
enum km_hello_verdict km_peers_check_hello(const struct peers *peers, const char *name,
                                           const struct km_hello *hello);

/* Raises on_superseded and returns true if `hello`, from the certificate `name`, proves that this
 * member was recovered from this server's history. Event loop thread. */
bool km_peers_check_superseded(struct peers *peers, const char *name, const struct km_hello *hello);

/* Releases a reference. The last one frees `peers` and calls on_close. Event loop thread. */
void km_peers_unref(struct peers *peers);

/* --- peer_out.c; event loop thread */

/* Maintains connections to these members, except for this server, and closes all others. */
void km_outbound_set_members(struct peers *peers, const struct km_link_member *members, size_t n);

/* Queues a copy of a message. Drops it if server `id` is not connected or its queue is full. */
void km_outbound_send(struct peers *peers, uint64_t id, const uint8_t *data, size_t len);

/* Closes all outbound connections, which are then reopened with a new hello. */
void km_outbound_reconnect(struct peers *peers);

/* Sends pings, and closes connections that are unresponsive or too old. Call it periodically. */
void km_outbound_tick(struct peers *peers);

/* --- peer_in.c; event loop thread */

/* Starts listening on `address`. Errors: those of km_listener_open. */
enum km_err km_inbound_open(struct peers *peers, const char *address,
                            struct km_error *error) KM_CHECKED;

/* Puts later connections from `source` ahead of strangers', while `id` is a member. Any thread. */
void km_inbound_prefer(struct peers *peers, uint64_t id, enum member_source kind,
                       struct km_remote_source source);

/* Closes connections that km_peers_check_hello no longer accepts. */
void km_inbound_check(struct peers *peers);

/* Returns the km_boot_ms() time of the last frame from member `id`, or 0 if it is not connected. */
int64_t km_inbound_last_received_ms(struct peers *peers, uint64_t id);

/* Implements km_link_ops.get_keys for another server. */
bool km_inbound_get_keys(struct peers *peers, uint64_t id, struct km_link_keys *ret);

/* Closes the listener and its connections, and waits for its threads. */
void km_inbound_close(struct peers *peers);
