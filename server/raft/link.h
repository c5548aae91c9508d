/* SPDX-License-Identifier: Apache-2.0
 *
 * The interface through which a replica exchanges messages with the other servers. Messages are
 * authenticated, delivered whole, and ordered within one connection and direction, but any of
 * them may be lost. server/net/peers.c and the simulator implement it. peer.h defines the
 * contents.
 *
 * Thread: all operations and callbacks run on the event loop.
 */
#pragma once

#include "common/util/error.h"
#include "common/wire/member.h"
#include "server/store/store_members.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Bytes queued per peer. Further messages are dropped. */
#define KM_LINK_QUEUE_MAX (32u * 1024 * 1024)
#define KM_LINK_MESSAGE_MAX (1024u * 1024 * 1024)

struct km_link;
struct km_tls;
struct km_link_member {
    uint64_t id;
    const char *name;    /* spiffe://<cluster>/server/<name> */
    const char *address; /* its advertised peer address, as host:port */

    /* The public key (KM_MEMBER_KEY_LEN bytes) that the member must prove, or NULL if none is
     * recorded yet. */
    const uint8_t *member_key;

    /* Its peer address in this server's configuration, which is tried first, or NULL. */
    const char *configured_address;

    /* The TLS key (KM_TLS_KEY_LEN bytes) that it must use while `member_key` is NULL, or NULL. */
    const uint8_t *first_key;
};

/* Identifies a cluster's log. An all-zero field is not known yet and matches any value. */
struct km_link_history {
    uint8_t origin[KM_HISTORY_LEN];
    uint8_t id[KM_HISTORY_LEN];
};

struct km_link_keys {
    uint8_t member_key[KM_MEMBER_KEY_LEN];
    uint8_t tls_key[KM_TLS_KEY_LEN];
};

struct km_link_events {
    /* A message arrived from the authenticated server `id`. `data` is valid during the call. */
    void (*on_message)(void *arg, uint64_t id, const uint8_t *data, size_t len);
    /* The outgoing connection to `id` was established or lost. Messages in flight may have been
     * lost. */
    void (*on_state)(void *arg, uint64_t id, bool is_up);
    /* Connecting to `id` failed. `reason` is one line for operators. Called again when the
     * reason changes. May be NULL. */
    void (*on_connect_error)(void *arg, uint64_t id, const char *reason);
    /* Like on_connect_error, for a mismatch of history or keys. `is_excluded` means that the
     * cluster of `id` will never admit this server's data directory. An empty `reason` withdraws
     * the previous one. The id 0 stands for a server of another history that is no member. May be
     * NULL. */
    void (*on_mismatch)(void *arg, uint64_t id, const char *reason, bool is_excluded);
    /* Member `id` has proved that `keymoot recover` made it the successor of this server's history.
     * May be NULL. */
    void (*on_superseded)(void *arg, uint64_t id);
};

struct km_link_ops {
    /* Sets the callbacks. Called before any other operation, and with NULL at shutdown. */
    void (*listen)(struct km_link *link, const struct km_link_events *events, void *arg);
    /* Sets the `n` servers to connect to. Connections with all other servers are closed and
     * refused. */
    void (*set_members)(struct km_link *link, const struct km_link_member *members, size_t n);
    /* Sends a message or drops it; never blocks. Takes ownership of `data` (malloc'ed). */
    void (*send)(struct km_link *link, uint64_t id, uint8_t *data, size_t len);

    /* The next three are NULL in the simulator, which has no authentication. */

    /* Sets this server's history. Servers with a different one are disconnected and refused. */
    void (*set_history)(struct km_link *link, const struct km_link_history *history);
    /* Gets this server's own keys, or those that member `id` has proved. Returns false if that
     * member is not connected. */
    bool (*get_keys)(struct km_link *link, uint64_t id, struct km_link_keys *ret);
    /* Returns this server's certificate and key, which are valid until the next event. */
    const struct km_tls *(*get_tls)(struct km_link *link);
};

struct km_link {
    const struct km_link_ops *ops;
};
