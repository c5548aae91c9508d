/* SPDX-License-Identifier: Apache-2.0
 *
 * Implements struct km_link (server/raft/link.h) over nng and TLS.
 *
 * Each server connects to every other one and sends its messages only on that connection. The
 * TLS channel carries a stream of messages, each with a 32-bit little-endian length prefix. The
 * stream is cut into frames regardless of message boundaries, so small messages share a frame.
 * An empty frame with the "more" flag is a ping. The only replies are handshake frames and the
 * listener's hello, which answers both a hello and a ping.
 *
 * Outbound connections (peer_out.c) belong to the event loop, except for their handshakes. Inbound
 * ones (peer_in.c) have their own threads, which decrypt messages and queue them for the loop. No
 * thread waits for the loop while it holds the lock.
 */
#include "server/net/peers_private.h"

#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/revocation.h"

#include <assert.h>
#include <openssl/evp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <utlist.h>

#define TICK_MS 250
#define QUEUED_BYTES_MAX (512u * 1024 * 1024) /* of events that wait for the loop */

bool km_peers_post(struct peers *peers, int kind, uint64_t id, const uint8_t *data, size_t len)
{
    if (peers->is_closing || peers->queued_bytes + len > QUEUED_BYTES_MAX)
        return false;

    struct peer_event *e = malloc(sizeof(*e) + len);
    if (!e)
        return false;

    *e = (struct peer_event){.id = id, .kind = kind, .len = len};
    memcpy(e->data, data, len);
    DL_APPEND(peers->pending, e);
    peers->queued_bytes += len;

    /* Under the lock, so that the handle cannot be closed meanwhile. */
    uv_async_send(&peers->async);
    return true;
}

void km_peers_notify_state(struct peers *peers, uint64_t id, bool is_up)
{
    if (peers->events && !peers->is_closing)
        peers->events->on_state(peers->arg, id, is_up);
}

void km_peers_notify_error(struct peers *peers, uint64_t id, const char *reason)
{
    if (peers->events && !peers->is_closing && peers->events->on_connect_error)
        peers->events->on_connect_error(peers->arg, id, reason);
}

void km_peers_notify_mismatch(struct peers *peers, uint64_t id, const char *reason,
                              bool is_excluded)
{
    if (peers->events && !peers->is_closing && peers->events->on_mismatch)
        peers->events->on_mismatch(peers->arg, id, reason, is_excluded);
}

const struct member *km_peers_find_member(const struct peers *peers, uint64_t id, const char *name)
{
    for (size_t i = 0; i < peers->n_members; i++)
        if (peers->members[i].id == id && strcmp(peers->members[i].name, name) == 0)
            return &peers->members[i];
    return NULL;
}

bool km_peers_check_superseded(struct peers *peers, const char *name, const struct km_hello *hello)
{
    const struct member *member = km_peers_find_member(peers, hello->id, name);

    if (!km_hello_supersedes(&hello->history, &peers->hello.history))
        return false;

    /* A certificate alone must not be enough to stop a server. */
    if (!member || !member->is_bound || km_is_revoked(name, hello->keys.tls_key) ||
        memcmp(member->member_key, hello->keys.member_key, KM_MEMBER_KEY_LEN) != 0)
        return false;

    if (peers->events && !peers->is_closing && peers->events->on_superseded)
        peers->events->on_superseded(peers->arg, hello->id);
    return true;
}

enum km_hello_verdict km_peers_check_hello(const struct peers *peers, const char *name,
                                           const struct km_hello *hello)
{
    enum km_hello_verdict verdict = km_hello_compare(&peers->hello.history, &hello->history);
    const struct member *member = km_peers_find_member(peers, hello->id, name);

    if (km_is_revoked(name, hello->keys.tls_key))
        return KM_HELLO_REVOKED;
    if (verdict != KM_HELLO_ACCEPTED)
        return verdict;
    if (!member)
        return KM_HELLO_NOT_MEMBER;
    if (member->is_bound &&
        memcmp(member->member_key, hello->keys.member_key, KM_MEMBER_KEY_LEN) != 0)
        return KM_HELLO_OTHER_KEY;
    if (!member->is_bound && member->has_first_key &&
        memcmp(member->first_key, hello->keys.tls_key, KM_TLS_KEY_LEN) != 0)
        return KM_HELLO_OTHER_FIRST_KEY;

    return KM_HELLO_ACCEPTED;
}

static void on_async(uv_async_t *async)
{
    struct peers *peers = async->data;

    pthread_mutex_lock(&peers->lock);
    struct peer_event *e = KM_TAKE(peers->pending);
    peers->queued_bytes = 0;
    pthread_mutex_unlock(&peers->lock);

    for (struct peer_event *next; e; e = next) {
        next = e->next;
        if (e->kind == EVENT_ERROR)
            km_peers_notify_error(peers, e->id, (const char *)e->data);
        else if (e->kind == EVENT_MISMATCH)
            km_peers_notify_mismatch(peers, e->id, (const char *)e->data, false /* is_excluded */);
        else if (peers->events && !peers->is_closing)
            peers->events->on_message(peers->arg, e->id, e->data, e->len);
        free(e);
    }
}

static void on_timer(uv_timer_t *timer)
{
    km_outbound_tick(timer->data);
}

/* --- struct km_link */

static void link_listen(struct km_link *link, const struct km_link_events *events, void *arg)
{
    struct peers *peers = (struct peers *)link;
    peers->events = events;
    peers->arg = arg;
}

static void link_set_members(struct km_link *link, const struct km_link_member *members, size_t n)
{
    struct peers *peers = (struct peers *)link;
    struct member *copy = calloc(n + 1, sizeof(*copy));

    if (!copy) {
        km_log(KM_LOG_ERROR, "peers: out of memory for %zu members", n);
        return;
    }

    for (size_t i = 0; i < n; i++) {
        copy[i].id = members[i].id;
        snprintf(copy[i].name, sizeof(copy[i].name), "%s", members[i].name);
        copy[i].is_bound = members[i].member_key != NULL;
        if (copy[i].is_bound)
            memcpy(copy[i].member_key, members[i].member_key, KM_MEMBER_KEY_LEN);

        copy[i].has_first_key = members[i].first_key != NULL;
        if (copy[i].has_first_key)
            memcpy(copy[i].first_key, members[i].first_key, KM_TLS_KEY_LEN);
    }

    pthread_mutex_lock(&peers->lock);
    for (size_t i = 0; i < n; i++)
        for (size_t k = 0; k < peers->n_members; k++)
            if (peers->members[k].id == copy[i].id)
                memcpy(copy[i].sources, peers->members[k].sources, sizeof(copy[i].sources));

    free(peers->members);
    peers->members = copy;
    peers->n_members = n;
    pthread_mutex_unlock(&peers->lock);
    km_inbound_check(peers);
    km_outbound_set_members(peers, members, n);
}

static void link_send(struct km_link *link, uint64_t id, uint8_t *data, size_t len)
{
    if (len > 0 && len <= KM_LINK_MESSAGE_MAX)
        km_outbound_send((struct peers *)link, id, data, len);
    free(data);
}

static void link_set_history(struct km_link *link, const struct km_link_history *history)
{
    struct peers *peers = (struct peers *)link;

    pthread_mutex_lock(&peers->lock);
    peers->hello.history = *history;
    pthread_mutex_unlock(&peers->lock);
    km_inbound_check(peers);
}

static bool link_get_keys(struct km_link *link, uint64_t id, struct km_link_keys *ret)
{
    struct peers *peers = (struct peers *)link;

    if (id != peers->self)
        return km_inbound_get_keys(peers, id, ret);

    *ret = peers->hello.keys;
    return true;
}

static const struct km_tls *link_get_tls(struct km_link *link)
{
    return ((struct peers *)link)->client_tls;
}

static const struct km_link_ops ops = {link_listen,      link_set_members, link_send,
                                       link_set_history, link_get_keys,    link_get_tls};

/* --- opening and closing */

static void fini(struct peers *peers)
{
    for (struct peer_event *e = peers->pending, *next; e; e = next) {
        next = e->next;
        free(e);
    }

    free(peers->members);
    km_tls_unref(peers->server_tls);
    EVP_PKEY_free(peers->member_key);
    km_tls_unref(peers->client_tls);
    km_log_limiter_fini(&peers->limiter);
    pthread_mutex_destroy(&peers->lock);
    free(peers);
}

enum km_err km_peers_open(uv_loop_t *loop, uint64_t self_id, EVP_PKEY *member_key,
                          const char *address, struct km_tls *server_tls, struct km_tls *client_tls,
                          struct km_link **ret, struct km_error *error)
{
    struct km_error cause = {0};
    struct peers *peers = calloc(1, sizeof(*peers));

    if (!peers)
        return km_fail(error, KM_ERR_NOMEM, "peers: out of memory");

    peers->link.ops = &ops;
    peers->loop = loop;
    peers->self = self_id;
    peers->server_tls = km_tls_ref(server_tls);
    peers->client_tls = km_tls_ref(client_tls);
    pthread_mutex_init(&peers->lock, NULL);
    km_log_limiter_init(&peers->limiter);

    struct km_link_keys *keys = &peers->hello.keys;
    size_t key_len = sizeof(keys->member_key);

    peers->hello.id = self_id;
    memcpy(keys->tls_key, km_tls_self(client_tls)->tls_key, KM_TLS_KEY_LEN);
    if (EVP_PKEY_get_raw_public_key(member_key, keys->member_key, &key_len) != 1 ||
        !EVP_PKEY_up_ref(member_key)) {
        fini(peers);
        return km_fail(error, KM_ERR_CRYPTO, "peers: cannot use the member key");
    }

    peers->member_key = member_key;

    enum km_err err = km_inbound_open(peers, address, &cause);
    if (err != KM_OK) {
        fini(peers);
        return km_fail(error, err, "peer address %s", KM_ERROR_TEXT(&cause));
    }

    /* The listener cannot have used the handle yet, because there are no members. */
    int rv = uv_async_init(loop, &peers->async, on_async);
    assert(rv == 0);
    rv = uv_timer_init(loop, &peers->timer);
    assert(rv == 0);

    peers->async.data = peers;
    peers->timer.data = peers;
    peers->refs = 2;
    rv = uv_timer_start(&peers->timer, on_timer, TICK_MS, TICK_MS);
    assert(rv == 0);
    *ret = &peers->link;
    return KM_OK;
}

void km_peers_set_tls(struct km_link *link, struct km_tls *server_tls, struct km_tls *client_tls)
{
    struct peers *peers = (struct peers *)link;
    const uint8_t *tls_key = km_tls_self(client_tls)->tls_key;

    if (memcmp(tls_key, peers->hello.keys.tls_key, KM_TLS_KEY_LEN) != 0 ||
        km_tls_trust_epoch(client_tls) != km_tls_trust_epoch(peers->client_tls))
        km_outbound_reconnect(peers);

    pthread_mutex_lock(&peers->lock);
    memcpy(peers->hello.keys.tls_key, tls_key, KM_TLS_KEY_LEN);
    km_tls_unref(peers->server_tls);
    peers->server_tls = km_tls_ref(server_tls);
    pthread_mutex_unlock(&peers->lock);
    km_tls_unref(peers->client_tls);
    peers->client_tls = km_tls_ref(client_tls);
}

void km_peers_unref(struct peers *peers)
{
    if (--peers->refs > 0)
        return;

    void (*on_close)(void *arg) = peers->on_close;
    void *arg = peers->close_arg;
    fini(peers);
    on_close(arg);
}

static void on_handle_closed(uv_handle_t *handle)
{
    km_peers_unref(handle->data);
}

void km_peers_close(struct km_link *link, void (*cb)(void *arg), void *arg)
{
    struct peers *peers = (struct peers *)link;

    pthread_mutex_lock(&peers->lock);
    peers->is_closing = true;
    pthread_mutex_unlock(&peers->lock);
    peers->on_close = cb;
    peers->close_arg = arg;
    km_outbound_set_members(peers, NULL, 0);
    km_inbound_close(peers);
    uv_close((uv_handle_t *)&peers->async, on_handle_closed);
    uv_close((uv_handle_t *)&peers->timer, on_handle_closed);
}
