/* SPDX-License-Identifier: Apache-2.0
 *
 * The link to the other servers (raft/link.h) over SP and TLS. Each server dials each other one and
 * sends on that connection only; what comes back on it are handshake frames and answers to pings.
 * What the others send arrives at the listener. Inside the TLS channel flows a stream of messages,
 * each behind its length (32 bits, little endian), cut into frames as they come: small messages
 * that wait together leave together. An empty frame that says "more" is a ping; it and the hello
 * are answered by the listener's own hello.
 *
 * Threads: what we dial is the loop's. The listener has threads of its own, so that no stranger's
 * handshake holds up the loop; they decrypt, queue and wake it. Nothing waits for the loop while
 * holding the lock.
 */
#include "server/net/peers_private.h"

#include "common/util/log.h"
#include "common/wire/revocation.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define TICK_MS 250
#define INBOX_MAX (512u * 1024 * 1024) /* bytes that wait for the loop */

bool km_peers_post(struct peers *p, int kind, uint64_t id, const uint8_t *data, size_t len)
{
    if (p->is_closing || p->inbox + len > INBOX_MAX)
        return false;

    struct event *e = malloc(sizeof(*e) + len);
    if (!e)
        return false;

    *e = (struct event){.id = id, .kind = kind, .len = len};
    memcpy(e->data, data, len);
    *p->events_tail = e;
    p->events_tail = &e->next;
    p->inbox += len;
    uv_async_send(&p->async); /* under the lock, so that the handle cannot be closed in between */
    return true;
}

void km_peers_tell_state(struct peers *p, uint64_t id, bool is_up)
{
    if (p->events && !p->is_closing)
        p->events->on_state(p->arg, id, is_up);
}

void km_peers_tell_trouble(struct peers *p, uint64_t id, const char *why)
{
    if (p->events && !p->is_closing && p->events->on_connect_error)
        p->events->on_connect_error(p->arg, id, why);
}

void km_peers_tell_mismatch(struct peers *p, uint64_t id, const char *why, bool is_excluded)
{
    if (p->events && !p->is_closing && p->events->on_mismatch)
        p->events->on_mismatch(p->arg, id, why, is_excluded);
}

enum km_hello_verdict km_peers_judge(const struct peers *p, const char *name,
                                     const struct km_hello *hello)
{
    enum km_hello_verdict verdict = km_hello_compare(&p->hello.history, &hello->history);
    const struct member *member = NULL;

    for (size_t i = 0; i < p->n_members; i++)
        if (p->members[i].id == hello->id && strcmp(p->members[i].name, name) == 0)
            member = &p->members[i];

    if (km_is_revoked(name, hello->keys.tls_key))
        return KM_HELLO_REVOKED;
    if (verdict != KM_HELLO_ACCEPTED)
        return verdict;
    if (!member)
        return KM_HELLO_NOT_MEMBER;
    if (member->is_bound &&
        memcmp(member->member_key, hello->keys.member_key, KM_MEMBER_KEY_LEN) != 0)
        return KM_HELLO_OTHER_KEY;

    return KM_HELLO_ACCEPTED;
}

static void on_async(uv_async_t *async)
{
    struct peers *p = async->data;

    pthread_mutex_lock(&p->lock);
    struct event *e = p->events_head;
    p->events_head = NULL;
    p->events_tail = &p->events_head;
    p->inbox = 0;
    pthread_mutex_unlock(&p->lock);

    for (struct event *next; e; e = next) {
        next = e->next;
        if (e->kind == EVENT_TROUBLE)
            km_peers_tell_trouble(p, e->id, (const char *)e->data);
        else if (e->kind == EVENT_MISMATCH)
            km_peers_tell_mismatch(p, e->id, (const char *)e->data, false /* is_excluded */);
        else if (p->events && !p->is_closing)
            p->events->on_message(p->arg, e->id, e->data, e->len);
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
    struct peers *p = (struct peers *)link;
    p->events = events;
    p->arg = arg;
}

static void link_set_members(struct km_link *link, const struct km_link_member *members, size_t n)
{
    struct peers *p = (struct peers *)link;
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
    }

    pthread_mutex_lock(&p->lock);
    free(p->members);
    p->members = copy;
    p->n_members = n;
    pthread_mutex_unlock(&p->lock);
    km_inbound_check(p);
    km_outbound_set_members(p, members, n);
}

static void link_send(struct km_link *link, uint64_t id, uint8_t *data, size_t len)
{
    if (len > 0 && len <= KM_LINK_MESSAGE_MAX)
        km_outbound_send((struct peers *)link, id, data, len);
    free(data);
}

static void link_set_history(struct km_link *link, const struct km_link_history *history)
{
    struct peers *p = (struct peers *)link;

    pthread_mutex_lock(&p->lock);
    p->hello.history = *history;
    pthread_mutex_unlock(&p->lock);
    km_inbound_check(p);
}

static bool link_get_keys(struct km_link *link, uint64_t id, struct km_link_keys *ret)
{
    struct peers *p = (struct peers *)link;

    if (id != p->self)
        return km_inbound_get_keys(p, id, ret);

    *ret = p->hello.keys;
    return true;
}

static const struct km_link_ops ops = {link_listen, link_set_members, link_send, link_set_history,
                                       link_get_keys};

/* --- open, close */

static void fini(struct peers *p)
{
    for (struct event *e = p->events_head, *next; e; e = next) {
        next = e->next;
        free(e);
    }

    free(p->members);
    km_tls_unref(p->server_tls);
    EVP_PKEY_free(p->member_key);
    km_tls_unref(p->client_tls);
    km_log_limiter_fini(&p->limiter);
    pthread_cond_destroy(&p->all_closed);
    pthread_mutex_destroy(&p->lock);
    free(p);
}

enum km_err km_peers_open(uv_loop_t *loop, uint64_t self_id, EVP_PKEY *member_key,
                          const char *address, struct km_tls *server_tls, struct km_tls *client_tls,
                          struct km_link **ret, struct km_error *error)
{
    struct km_error cause = {0};
    struct peers *p = calloc(1, sizeof(*p));

    if (!p) {
        km_error_set(error, "peers: out of memory");
        return KM_ERR_NOMEM;
    }

    p->link.ops = &ops;
    p->loop = loop;
    p->self = self_id;
    p->events_tail = &p->events_head;
    p->server_tls = km_tls_ref(server_tls);
    p->client_tls = km_tls_ref(client_tls);
    pthread_mutex_init(&p->lock, NULL);
    pthread_cond_init(&p->all_closed, NULL);
    km_log_limiter_init(&p->limiter);

    p->hello.id = self_id;
    if (km_hello_sign(&p->hello, member_key, km_tls_self(client_tls)) != KM_OK ||
        !EVP_PKEY_up_ref(member_key)) {
        km_error_set(error, "peers: cannot sign with the member key");
        fini(p);
        return KM_ERR_CRYPTO;
    }

    p->member_key = member_key;

    enum km_err err = km_inbound_open(p, address, &cause);
    if (err != KM_OK) {
        km_error_set(error, "peer_address %s", cause.reason);
        fini(p);
        return err;
    }

    /* Nobody is a member yet, so nobody has woken the loop. */
    int rv = uv_async_init(loop, &p->async, on_async);
    assert(rv == 0);
    rv = uv_timer_init(loop, &p->timer);
    assert(rv == 0);
    p->async.data = p->timer.data = p;
    p->refs = 2;
    rv = uv_timer_start(&p->timer, on_timer, TICK_MS, TICK_MS);
    assert(rv == 0);
    *ret = &p->link;
    return KM_OK;
}

enum km_err km_peers_set_tls(struct km_link *link, struct km_tls *server_tls,
                             struct km_tls *client_tls)
{
    struct peers *p = (struct peers *)link;
    struct km_hello hello = p->hello;

    enum km_err err = km_hello_sign(&hello, p->member_key, km_tls_self(client_tls));

    if (err)
        return err;
    if (memcmp(hello.keys.tls_key, p->hello.keys.tls_key, KM_TLS_KEY_LEN) != 0)
        km_outbound_reconnect(p);

    pthread_mutex_lock(&p->lock);
    p->hello = hello;
    km_tls_unref(p->server_tls);
    p->server_tls = km_tls_ref(server_tls);
    pthread_mutex_unlock(&p->lock);
    km_tls_unref(p->client_tls);
    p->client_tls = km_tls_ref(client_tls);
    return KM_OK;
}

void km_peers_unref(struct peers *p)
{
    if (--p->refs > 0)
        return;

    void (*on_close)(void *arg) = p->on_close;
    void *arg = p->close_arg;
    fini(p);
    on_close(arg);
}

static void on_handle_closed(uv_handle_t *handle)
{
    km_peers_unref(handle->data);
}

void km_peers_close(struct km_link *link, void (*cb)(void *arg), void *arg)
{
    struct peers *p = (struct peers *)link;

    pthread_mutex_lock(&p->lock);
    p->is_closing = true;
    pthread_mutex_unlock(&p->lock);
    p->on_close = cb;
    p->close_arg = arg;
    km_outbound_set_members(p, NULL, 0);
    km_inbound_close(p);
    uv_close((uv_handle_t *)&p->async, on_handle_closed);
    uv_close((uv_handle_t *)&p->timer, on_handle_closed);
}
