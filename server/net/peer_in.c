/* SPDX-License-Identifier: Apache-2.0
 *
 * Our listener: the connections of the servers that dial us. Only certificates of role server whose
 * name is a member's are let in, and only as that member.
 *
 * Threads: one reads all of them, another one accepts and puts out identity is late; they and the
 * loop share the inbound under peers->lock. Channels and buffers are the reader's alone.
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

    bool is_member; /* its hello named the member that its certificate names */
    bool is_closed; /* by us: nothing more is taken */
    bool is_mutual; /* it has sent a message, so it accepted our hello too */
    struct km_hello hello;
    int64_t opened_ms, last_received_ms;
    long long not_after; /* of its certificate; 0: not known yet */
    char name[KM_NAME_MAX + 1];
};

static void inbound_free(struct inbound *conn)
{
    km_channel_free(conn->channel);
    free(conn->buffer);
    free(conn);
}

/* With the lock. What was sent still goes out. */
static void inbound_close(struct inbound *conn)
{
    conn->is_closed = true;
    km_pipe_close(conn->pipe);
}

/* --- connections come and go */

static void *on_open(void *arg, struct km_pipe *pipe, const struct sockaddr *from)
{
    struct peers *peers = arg;
    struct inbound *oldest = NULL;
    struct inbound *conn = calloc(1, sizeof(*conn));
    size_t n_unauthenticated = 0;

    if (!conn)
        return NULL;

    *conn = (struct inbound){.owner = peers, .pipe = pipe, .opened_ms = km_boot_ms()};
    km_remote_address_format(from, conn->from);
    pthread_mutex_lock(&peers->lock);

    for (struct inbound *i = peers->inbound; i; i = i->next) {
        if (i->is_member || i->is_closed)
            continue;

        n_unauthenticated++;
        oldest = i; /* new ones are put in front */
    }

    if (n_unauthenticated >=
        UNAUTHENTICATED_MAX) { /* not the newcomer goes: it may be a member that was cut off */
        km_log_limited(&peers->limiter, KM_LOG_WARN,
                       "peer listener: more than %d n_unauthenticated", UNAUTHENTICATED_MAX);
        inbound_close(oldest);
    }

    if (km_channel_new(peers->server_tls, NULL, NULL, &conn->channel) == KM_OK) {
        km_channel_keep_buffers(conn->channel);
        conn->next = peers->inbound;
        peers->inbound = conn;
    } else {
        inbound_free(conn);
        conn = NULL;
    }

    pthread_mutex_unlock(&peers->lock);
    return conn;
}

static void on_end(void *arg, const char *violation)
{
    struct inbound *conn = arg;
    struct peers *peers = conn->owner;

    if (violation)
        km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: closed %s: %s", conn->from,
                       violation);
    pthread_mutex_lock(&peers->lock);

    struct inbound **at = &peers->inbound;
    while (*at != conn)
        at = &(*at)->next;
    *at = conn->next;
    km_pipe_unref(conn->pipe);
    inbound_free(conn);
    if (!peers->inbound)
        pthread_cond_signal(&peers->all_closed);
    pthread_mutex_unlock(&peers->lock);
}

static void on_tick(void *arg)
{
    struct peers *peers = arg;
    int64_t now = km_boot_ms();

    pthread_mutex_lock(&peers->lock);
    for (struct inbound *conn = peers->inbound; conn; conn = conn->next) {
        int64_t age = now - conn->opened_ms;
        if ((!conn->is_member && age > HANDSHAKE_MS) || age > KM_CHANNEL_AGE_MAX_S * 1000ll ||
            (conn->not_after && conn->not_after < (long long)time(NULL)))
            inbound_close(conn);
    }

    pthread_mutex_unlock(&peers->lock);
    km_log_limiter_flush(&peers->limiter);
}

/* --- what they say; false: close */

/* The right certificate with a number that is not the member's. With the lock. */
static void report_wrong_id(struct peers *peers, const struct inbound *conn)
{
    char reason[100];
    int len = snprintf(reason, sizeof(reason), WRONG_ID_FORMAT, (unsigned long long)conn->hello.id);

    for (size_t i = 0; i < peers->n_members; i++)
        if (!strcmp(peers->members[i].name, conn->name))
            (void)!km_peers_post(peers, EVENT_ERROR, peers->members[i].id, (const uint8_t *)reason,
                                 (size_t)len + 1);
}

/* Answers a hello or a ping. With the lock. */
static bool acknowledge(struct inbound *conn, const struct km_pipe_header *header,
                        enum km_hello_verdict verdict)
{
    struct km_hello hello = conn->owner->hello;
    uint8_t bytes[KM_HELLO_LEN];
    const uint8_t *frame;
    size_t len;

    hello.verdict = verdict;
    km_hello_encode(&hello, bytes);
    if (km_channel_seal(conn->channel, bytes, sizeof(bytes), false /* whole */, &frame, &len) !=
        KM_OK)
        return false;

    km_pipe_send(conn->pipe, header, frame, len);
    return true;
}

/* With the lock. */
static void report_refusal(struct peers *peers, const struct inbound *conn,
                           enum km_hello_verdict verdict)
{
    char reason[KM_LINK_REASON_MAX];

    snprintf(reason, sizeof(reason), "refused: %s", km_hello_reason(verdict));
    km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: server %s as id %llu: %s",
                   conn->name, (unsigned long long)conn->hello.id, reason);

    if (verdict == KM_HELLO_NOT_MEMBER) {
        report_wrong_id(peers, conn);
        return;
    }

    for (size_t i = 0; i < peers->n_members; i++)
        if (peers->members[i].id == conn->hello.id &&
            strcmp(peers->members[i].name, conn->name) == 0)
            (void)!km_peers_post(peers, EVENT_MISMATCH, conn->hello.id, (const uint8_t *)reason,
                                 strlen(reason) + 1);
}

/* Handles the first message. With the lock. */
static bool handle_hello(struct inbound *conn, const struct km_pipe_header *header,
                         const uint8_t *data, size_t len)
{
    struct peers *peers = conn->owner;

    if (!km_hello_decode(data, len, km_channel_peer(conn->channel), &conn->hello) ||
        !km_hello_verify(&conn->hello)) {
        km_log_limited(&peers->limiter, KM_LOG_WARN,
                       "peer listener: %s: hello with an unknown format or a bad signature",
                       conn->name);
        return false;
    }

    enum km_hello_verdict verdict = km_peers_check_hello(peers, conn->name, &conn->hello);
    if (verdict != KM_HELLO_ACCEPTED)
        report_refusal(peers, conn, verdict);
    if (!acknowledge(conn, header, verdict) || verdict != KM_HELLO_ACCEPTED)
        return false;

    for (struct inbound *other = peers->inbound; other; other = other->next)
        if (other != conn && other->is_member && other->hello.id == conn->hello.id) {
            other->is_member =
                false; /* what is still under way on its last connection would come out of order */
            inbound_close(other);
        }

    conn->is_member = true;
    return true;
}

static bool append(struct inbound *conn, const uint8_t *data, size_t len)
{
    if (conn->len + len > conn->cap) {
        size_t cap = (conn->len + len) * 2;
        uint8_t *grown = realloc(conn->buffer, cap);
        if (!grown)
            return false;

        conn->buffer = grown;
        conn->cap = cap;
    }

    memcpy(conn->buffer + conn->len, data, len);
    conn->len += len;
    return true;
}

static void consume(struct inbound *conn, size_t n)
{
    if (n > 0) /* not while a long message grows: it would be copied with each frame */
        memmove(conn->buffer, conn->buffer + n, conn->len - n);
    conn->len -= n;
    if (conn->len > 0 || conn->cap <= BUFFER_KEPT)
        return;

    free(conn->buffer);
    conn->buffer = NULL;
    conn->cap = 0;
}

/* Takes whole messages out of the stream. With the lock. */
static bool take_messages(struct inbound *conn, const struct km_pipe_header *header)
{
    size_t taken = 0;
    struct km_reader r = {conn->buffer, conn->len, false};

    while (r.len >= LENGTH_PREFIX_LEN) {
        size_t n = km_get_uint(&r, LENGTH_PREFIX_LEN);
        if (n == 0 || n > (conn->is_member ? (size_t)KM_LINK_MESSAGE_MAX : (size_t)KM_HELLO_LEN))
            return false;

        const uint8_t *body = km_get(&r, n);
        if (!body)
            break;

        taken = conn->len - r.len;
        conn->is_mutual = conn->is_member;
        if (!conn->is_member ? !handle_hello(conn, header, body, n)
                             : !km_peers_post(conn->owner, EVENT_MESSAGE, conn->hello.id, body, n))
            return false;
    }

    consume(conn, taken);
    return true;
}

static bool handle_data(struct inbound *conn, const struct km_pipe_header *header,
                        const uint8_t *in, size_t in_len)
{
    struct peers *peers = conn->owner;
    const uint8_t *out;
    size_t len;
    bool has_more;

    if (km_channel_open(conn->channel, in, in_len, &out, &len, &has_more) != KM_OK) {
        km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: closed: %s",
                       km_channel_reason(conn->channel));
        return false;
    }

    if (len > 0 && !append(conn, out, len))
        return false;

    bool is_ok;
    pthread_mutex_lock(&peers->lock);
    if (len == 0)
        is_ok = has_more && conn->is_member && acknowledge(conn, header, KM_HELLO_ACCEPTED);
    else
        is_ok = conn->is_closed || take_messages(conn, header);

    pthread_mutex_unlock(&peers->lock);
    return is_ok;
}

static bool handle_handshake(struct inbound *conn, const struct km_pipe_header *header,
                             const uint8_t *in, size_t in_len)
{
    struct peers *peers = conn->owner;
    const uint8_t *out;
    size_t len;
    bool is_done = false;
    enum km_err err = km_channel_handshake(conn->channel, in, in_len, &out, &len, &is_done);

    if (len > 0)
        km_pipe_send(conn->pipe, header, out, len); /* also the alert of a refusal */
    if (err != KM_OK) {
        km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: refused %s: %s", conn->from,
                       km_channel_reason(conn->channel));
        return false;
    }

    if (!is_done)
        return true;

    const struct km_identity *identity = km_channel_peer(conn->channel);
    if (!identity || identity->role != KM_ROLE_SERVER) {
        km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: %s is no server: refused",
                       identity ? identity->uri : "unknown");
        return false;
    }

    pthread_mutex_lock(&peers->lock);
    snprintf(conn->name, sizeof(conn->name), "%s", identity->name);
    conn->not_after = identity->not_after;
    pthread_mutex_unlock(&peers->lock);
    conn->is_authenticated = true;
    return true;
}

static void on_message(void *arg, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len)
{
    struct inbound *conn = arg;
    struct peers *peers = conn->owner;
    bool is_ok = conn->is_authenticated ? handle_data(conn, header, body, len)
                                        : handle_handshake(conn, header, body, len);

    pthread_mutex_lock(&peers->lock);
    conn->last_received_ms = km_boot_ms();
    if (!is_ok)
        inbound_close(conn);
    pthread_mutex_unlock(&peers->lock);
}

/* --- for the loop */

void km_inbound_check(struct peers *peers)
{
    pthread_mutex_lock(&peers->lock);
    for (struct inbound *conn = peers->inbound; conn; conn = conn->next)
        if (conn->is_member &&
            km_peers_check_hello(peers, conn->name, &conn->hello) != KM_HELLO_ACCEPTED)
            inbound_close(conn);
    pthread_mutex_unlock(&peers->lock);
}

int64_t km_inbound_last_received_ms(struct peers *peers, uint64_t id)
{
    int64_t last_received_ms = 0;

    pthread_mutex_lock(&peers->lock);
    for (const struct inbound *conn = peers->inbound; conn; conn = conn->next)
        if (conn->is_member && conn->hello.id == id)
            last_received_ms = conn->last_received_ms;

    pthread_mutex_unlock(&peers->lock);
    return last_received_ms;
}

bool km_inbound_get_keys(struct peers *peers, uint64_t id, struct km_link_keys *ret)
{
    pthread_mutex_lock(&peers->lock);
    const struct inbound *conn = peers->inbound;
    while (conn && !(conn->is_mutual && !conn->is_closed && conn->hello.id == id))
        conn = conn->next;
    if (conn)
        *ret = conn->hello.keys;

    pthread_mutex_unlock(&peers->lock);

    return conn != NULL;
}

enum km_err km_inbound_open(struct peers *peers, const char *address, struct km_error *error)
{
    static const struct km_pipe_events events = {on_open, on_message, on_end, on_tick};
    struct km_listener_conf conf = {.address = address,
                                    .thread_name = "km-peer-io",
                                    .n_threads = 1,
                                    .body_max = KM_FRAME_MAX,
                                    .is_reply_optional = true};

    return km_listener_open(&conf, &events, peers, &peers->listener, error);
}

void km_inbound_close(struct peers *peers)
{
    km_listener_stop(peers->listener);
    pthread_mutex_lock(&peers->lock);

    for (struct inbound *conn = peers->inbound; conn; conn = conn->next)
        inbound_close(conn);

    while (peers->inbound)
        pthread_cond_wait(&peers->all_closed, &peers->lock);
    pthread_mutex_unlock(&peers->lock);
    km_listener_close(peers->listener);
}
