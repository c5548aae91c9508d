/* SPDX-License-Identifier: Apache-2.0
 *
 * The way to the other servers: whole messages of bytes, authenticated, in order per direction and
 * connection, but lost whenever it suits the network. Two implementations: net/peers.c (SP and TLS)
 * and the simulator's. What is inside (raft messages, lease stamps, forwarded proposals) is the
 * replica's business (peer.c).
 *
 * Thread: send and the callbacks on the loop thread.
 */
#ifndef KM_RAFT_LINK_H
#define KM_RAFT_LINK_H

#include "common/util/error.h"
#include "server/store/store_members.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_LINK_QUEUE_MAX (32u * 1024 * 1024) /* bytes queued per peer at most; more is dropped */
#define KM_LINK_MESSAGE_MAX (1024u * 1024 * 1024)
#define KM_LINK_REASON_MAX 224 /* bytes of a reason, with its NUL */

struct km_link;
struct km_link_member {
    uint64_t id;
    const char *name;          /* spiffe://<cluster>/server/<name> */
    const char *address;       /* host:port of its peer listener */
    const uint8_t *member_key; /* KM_MEMBER_KEY_LEN bytes that it must prove; NULL: not bound yet */
};
/* A part that is all zero is not known yet, and matches any. */
struct km_link_history {
    uint8_t origin[KM_HISTORY_LEN];
    uint8_t id[KM_HISTORY_LEN];
};
struct km_link_keys {
    uint8_t member_key[KM_MEMBER_KEY_LEN];
    uint8_t tls_key[KM_TLS_KEY_LEN];
};
struct km_link_events {
    /* A message from server `id`, who proved to be that server; `data` is borrowed. */
    void (*on_message)(void *arg, uint64_t id, const uint8_t *data, size_t len);
    /* The outgoing connection to `id` came up or went down. Messages in flight at a change may be
     * lost. */
    void (*on_state)(void *arg, uint64_t id, bool is_up);
    /* Why there is no connection with `id`, in a line for operators; said again when the reason
     * changes. NULL: not wanted. */
    void (*on_connect_error)(void *arg, uint64_t id, const char *reason);
    /* Like on_trouble, for a mismatch of history or keys. `is_excluded`: the cluster that `id` is
     * part of will never admit this server's data directory. An empty `why` withdraws the last one.
     * May be NULL. */
    void (*on_mismatch)(void *arg, uint64_t id, const char *reason, bool is_excluded);
    /* Member `id` has proved that `keymoot recover` made it the successor of this server's history.
     * May be NULL. */
    void (*on_superseded)(void *arg, uint64_t id);
};
struct km_link_ops {
    /* Names who receives events. Called once before anything else. */
    void (*listen)(struct km_link *link, const struct km_link_events *events, void *arg);
    /* The servers there are: `n` times id, certificate name and peer address. Connections to others
     * are closed and refused. */
    void (*set_members)(struct km_link *link, const struct km_link_member *members, size_t n);
    /* Sends or drops; never blocks, never fails. `data` (malloc'ed) is taken. */
    void (*send)(struct km_link *link, uint64_t id, uint8_t *data, size_t len);

    /* The next two are NULL in a simulated link, which authenticates nothing. */

    /* Sets this server's history. Servers of another one are disconnected and refused. */
    void (*set_history)(struct km_link *link, const struct km_link_history *history);
    /* Gets this server's own keys, or those that member `id` has proved. False if it is not
     * connected. */
    bool (*get_keys)(struct km_link *link, uint64_t id, struct km_link_keys *ret);
};
struct km_link {
    const struct km_link_ops *ops;
};

#endif
