/* SPDX-License-Identifier: Apache-2.0
 *
 * Our listener: the connections of the servers that dial us. Only certificates of role server whose
 * name is a member's are let in, and only as that member.
 *
 * Threads: one reads all of them, another one accepts and puts out who is late; they and the loop
 * share the inbound under p->lock. Channels and buffers are the reader's alone.
 */
#include "server/net/peers_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "server/util/bytes.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define UNAUTHENTICATED_MAX 64
#define BUFFER_KEPT (1024u * 1024) /* bytes that a connection keeps between messages */

struct inbound {
    struct inbound *next;
    struct peers *owner;
    struct km_pipe *pipe;
    char from[KM_REMOTE_ADDRESS_MAX];

    struct km_channel *channel; /* the reader's, with the next four */
    bool is_authenticated;
    uint8_t *buffer;
    size_t len, cap;

    bool is_known;  /* its hello named the member that its certificate names */
    bool is_closed; /* by us: nothing more is taken */
    bool is_mutual; /* it has sent a message, so it accepted our hello too */
    struct km_hello hello;
    int64_t since_ms, heard_ms;
    long long not_after; /* of its certificate; 0: not known yet */
    char name[KM_NAME_MAX + 1];
};

static void inbound_free(struct inbound *g)
{
    km_channel_free(g->channel);
    free(g->buffer);
    free(g);
}

/* With the lock. What was sent still goes out. */
static void inbound_close(struct inbound *g)
{
    g->is_closed = true;
    km_pipe_close(g->pipe);
}

/* --- connections come and go */

static void *on_open(void *arg, struct km_pipe *pipe, const struct sockaddr *from)
{
    struct peers *p = arg;
    struct inbound *oldest = NULL;
    struct inbound *g = calloc(1, sizeof(*g));
    size_t strangers = 0;

    if (!g)
        return NULL;

    *g = (struct inbound){.owner = p, .pipe = pipe, .since_ms = km_boot_ms()};
    km_remote_address_format(from, g->from);
    pthread_mutex_lock(&p->lock);

    for (struct inbound *i = p->inbound; i; i = i->next) {
        if (i->is_known || i->is_closed)
            continue;

        strangers++;
        oldest = i; /* new ones are put in front */
    }

    if (strangers >=
        UNAUTHENTICATED_MAX) { /* not the newcomer goes: it may be a member that was cut off */
        km_log_limited(&p->limiter, KM_LOG_WARN, "peer listener: more than %d strangers",
                       UNAUTHENTICATED_MAX);
        inbound_close(oldest);
    }

    if (km_channel_new(p->server_tls, NULL, NULL, &g->channel) == KM_OK) {
        km_channel_keep_buffers(g->channel);
        g->next = p->inbound;
        p->inbound = g;
    } else {
        inbound_free(g);
        g = NULL;
    }

    pthread_mutex_unlock(&p->lock);
    return g;
}

static void on_end(void *arg, const char *malformed)
{
    struct inbound *g = arg;
    struct peers *p = g->owner;

    if (malformed)
        km_log_limited(&p->limiter, KM_LOG_WARN, "peer listener: closed %s: %s", g->from,
                       malformed);
    pthread_mutex_lock(&p->lock);

    struct inbound **at = &p->inbound;
    while (*at != g)
        at = &(*at)->next;
    *at = g->next;
    km_pipe_unref(g->pipe);
    inbound_free(g);
    if (!p->inbound)
        pthread_cond_signal(&p->all_closed);
    pthread_mutex_unlock(&p->lock);
}

static void on_tick(void *arg)
{
    struct peers *p = arg;
    int64_t now = km_boot_ms();

    pthread_mutex_lock(&p->lock);
    for (struct inbound *g = p->inbound; g; g = g->next) {
        int64_t age = now - g->since_ms;
        if ((!g->is_known && age > HANDSHAKE_MS) || age > KM_CHANNEL_AGE_MAX_S * 1000ll ||
            (g->not_after && g->not_after < (long long)time(NULL)))
            inbound_close(g);
    }

    pthread_mutex_unlock(&p->lock);
    km_log_limiter_flush(&p->limiter);
}

/* --- what they say; false: close */

/* The right certificate with a number that is not the member's. With the lock. */
static void tell_wrong_id(struct peers *p, const struct inbound *g)
{
    char why[100];
    int len = snprintf(why, sizeof(why), WRONG_ID_FORMAT, (unsigned long long)g->hello.id);

    for (size_t i = 0; i < p->n_members; i++)
        if (!strcmp(p->members[i].name, g->name))
            (void)!km_peers_post(p, EVENT_TROUBLE, p->members[i].id, (const uint8_t *)why,
                                 (size_t)len + 1);
}

/* Answers a hello or a ping. With the lock. */
static bool acknowledge(struct inbound *g, const struct km_pipe_header *header,
                        enum km_hello_verdict verdict)
{
    struct km_hello hello = g->owner->hello;
    uint8_t bytes[KM_HELLO_LEN];
    const uint8_t *frame;
    size_t len;

    hello.verdict = verdict;
    km_hello_encode(&hello, bytes);
    if (km_channel_seal(g->channel, bytes, sizeof(bytes), false /* whole */, &frame, &len) != KM_OK)
        return false;

    km_pipe_send(g->pipe, header, frame, len);
    return true;
}

/* With the lock. */
static void report_refusal(struct peers *p, const struct inbound *g, enum km_hello_verdict verdict)
{
    char why[KM_LINK_REASON_MAX];

    snprintf(why, sizeof(why), "refused: %s", km_hello_reason(verdict));
    km_log_limited(&p->limiter, KM_LOG_WARN, "peer listener: server %s as id %llu: %s", g->name,
                   (unsigned long long)g->hello.id, why);

    if (verdict == KM_HELLO_NOT_MEMBER) {
        tell_wrong_id(p, g);
        return;
    }

    for (size_t i = 0; i < p->n_members; i++)
        if (p->members[i].id == g->hello.id && strcmp(p->members[i].name, g->name) == 0)
            (void)!km_peers_post(p, EVENT_MISMATCH, g->hello.id, (const uint8_t *)why,
                                 strlen(why) + 1);
}

/* Handles the first message. With the lock. */
static bool inbound_hello(struct inbound *g, const struct km_pipe_header *header,
                          const uint8_t *data, size_t len)
{
    struct peers *p = g->owner;

    if (!km_hello_decode(data, len, km_channel_peer(g->channel), &g->hello) ||
        !km_hello_verify(&g->hello)) {
        km_log_limited(&p->limiter, KM_LOG_WARN,
                       "peer listener: %s: hello with an unknown format or a bad signature",
                       g->name);
        return false;
    }

    enum km_hello_verdict verdict = km_peers_judge(p, g->name, &g->hello);
    if (verdict != KM_HELLO_ACCEPTED)
        report_refusal(p, g, verdict);
    if (!acknowledge(g, header, verdict) || verdict != KM_HELLO_ACCEPTED)
        return false;

    for (struct inbound *other = p->inbound; other; other = other->next)
        if (other != g && other->is_known && other->hello.id == g->hello.id) {
            other->is_known =
                false; /* what is still under way on its last connection would come out of order */
            inbound_close(other);
        }

    g->is_known = true;
    return true;
}

static bool append(struct inbound *g, const uint8_t *data, size_t len)
{
    if (g->len + len > g->cap) {
        size_t cap = (g->len + len) * 2;
        uint8_t *grown = realloc(g->buffer, cap);
        if (!grown)
            return false;

        g->buffer = grown;
        g->cap = cap;
    }

    memcpy(g->buffer + g->len, data, len);
    g->len += len;
    return true;
}

static void drop_front(struct inbound *g, size_t n)
{
    if (n > 0) /* not while a long message grows: it would be copied with each frame */
        memmove(g->buffer, g->buffer + n, g->len - n);
    g->len -= n;
    if (g->len > 0 || g->cap <= BUFFER_KEPT)
        return;

    free(g->buffer);
    g->buffer = NULL;
    g->cap = 0;
}

/* Takes whole messages out of the stream. With the lock. */
static bool take_messages(struct inbound *g, const struct km_pipe_header *header)
{
    size_t taken = 0;
    struct km_reader r = {g->buffer, g->len, false};

    while (r.len >= LEN_LEN) {
        size_t n = km_get_uint(&r, LEN_LEN);
        if (n == 0 || n > (g->is_known ? (size_t)KM_LINK_MESSAGE_MAX : (size_t)KM_HELLO_LEN))
            return false;

        const uint8_t *body = km_get(&r, n);
        if (!body)
            break;

        taken = g->len - r.len;
        g->is_mutual = g->is_known;
        if (!g->is_known ? !inbound_hello(g, header, body, n)
                         : !km_peers_post(g->owner, EVENT_MESSAGE, g->hello.id, body, n))
            return false;
    }

    drop_front(g, taken);
    return true;
}

static bool inbound_data(struct inbound *g, const struct km_pipe_header *header, const uint8_t *in,
                         size_t in_len)
{
    struct peers *p = g->owner;
    const uint8_t *out;
    size_t len;
    bool has_more;

    if (km_channel_open(g->channel, in, in_len, &out, &len, &has_more) != KM_OK) {
        km_log_limited(&p->limiter, KM_LOG_WARN, "peer listener: closed: %s",
                       km_channel_reason(g->channel));
        return false;
    }

    if (len > 0 && !append(g, out, len))
        return false;

    bool is_good;
    pthread_mutex_lock(&p->lock);
    if (len == 0)
        is_good = has_more && g->is_known && acknowledge(g, header, KM_HELLO_ACCEPTED);
    else
        is_good = g->is_closed || take_messages(g, header);

    pthread_mutex_unlock(&p->lock);
    return is_good;
}

static bool inbound_handshake(struct inbound *g, const struct km_pipe_header *header,
                              const uint8_t *in, size_t in_len)
{
    struct peers *p = g->owner;
    const uint8_t *out;
    size_t len;
    bool is_done = false;
    enum km_err err = km_channel_handshake(g->channel, in, in_len, &out, &len, &is_done);

    if (len > 0)
        km_pipe_send(g->pipe, header, out, len); /* also the alert of a refusal */
    if (err != KM_OK) {
        km_log_limited(&p->limiter, KM_LOG_WARN, "peer listener: refused %s: %s", g->from,
                       km_channel_reason(g->channel));
        return false;
    }

    if (!is_done)
        return true;

    const struct km_identity *who = km_channel_peer(g->channel);
    if (!who || who->role != KM_ROLE_SERVER) {
        km_log_limited(&p->limiter, KM_LOG_WARN, "peer listener: %s is no server: refused",
                       who ? who->uri : "unknown");
        return false;
    }

    pthread_mutex_lock(&p->lock);
    snprintf(g->name, sizeof(g->name), "%s", who->name);
    g->not_after = who->not_after;
    pthread_mutex_unlock(&p->lock);
    g->is_authenticated = true;
    return true;
}

static void on_message(void *arg, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len)
{
    struct inbound *g = arg;
    struct peers *p = g->owner;
    bool is_good = g->is_authenticated ? inbound_data(g, header, body, len)
                                       : inbound_handshake(g, header, body, len);

    pthread_mutex_lock(&p->lock);
    g->heard_ms = km_boot_ms();
    if (!is_good)
        inbound_close(g);
    pthread_mutex_unlock(&p->lock);
}

/* --- for the loop */

void km_inbound_check(struct peers *p)
{
    pthread_mutex_lock(&p->lock);
    for (struct inbound *g = p->inbound; g; g = g->next)
        if (g->is_known && km_peers_judge(p, g->name, &g->hello) != KM_HELLO_ACCEPTED)
            inbound_close(g);
    pthread_mutex_unlock(&p->lock);
}

int64_t km_inbound_heard_ms(struct peers *p, uint64_t id)
{
    int64_t heard_ms = 0;

    pthread_mutex_lock(&p->lock);
    for (const struct inbound *g = p->inbound; g; g = g->next)
        if (g->is_known && g->hello.id == id)
            heard_ms = g->heard_ms;

    pthread_mutex_unlock(&p->lock);
    return heard_ms;
}

bool km_inbound_get_keys(struct peers *p, uint64_t id, struct km_link_keys *ret)
{
    pthread_mutex_lock(&p->lock);
    const struct inbound *g = p->inbound;
    while (g && !(g->is_mutual && !g->is_closed && g->hello.id == id))
        g = g->next;
    if (g)
        *ret = g->hello.keys;

    pthread_mutex_unlock(&p->lock);

    return g != NULL;
}

enum km_err km_inbound_open(struct peers *p, const char *address, struct km_error *error)
{
    static const struct km_pipe_events events = {on_open, on_message, on_end, on_tick};
    struct km_listener_conf conf = {.address = address,
                                    .thread_name = "km-peer-io",
                                    .n_threads = 1,
                                    .body_max = KM_FRAME_MAX,
                                    .is_reply_optional = true};

    return km_listener_open(&conf, &events, p, &p->listener, error);
}

void km_inbound_close(struct peers *p)
{
    km_listener_stop(p->listener);
    pthread_mutex_lock(&p->lock);

    for (struct inbound *g = p->inbound; g; g = g->next)
        inbound_close(g);

    while (p->inbound)
        pthread_cond_wait(&p->all_closed, &p->lock);
    pthread_mutex_unlock(&p->lock);
    km_listener_close(p->listener);
}
