/* SPDX-License-Identifier: Apache-2.0
 *
 * Inbound connections from other servers. A connection is accepted only if it has a server
 * certificate with a member's name, and its hello proves that it is that member.
 *
 * There are two I/O threads. Connections whose hello has not been accepted can occupy only one, and
 * no cryptography runs under peers->lock, so a member's messages never wait for a stranger. The
 * acceptor thread enforces the deadlines.
 */
#include "server/net/peers_private.h"

#include "common/util/bytes.h"
#include "common/util/clock.h"
#include "common/util/log.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <utlist.h>

#define UNAUTHENTICATED_MAX 128
#define UNAUTHENTICATED_PER_SOURCE 16
#define BUFFER_KEPT (1024u * 1024) /* bytes of buffer that a connection keeps between messages */

struct inbound {
    struct km_admission_entry entry; /* first, so that a pointer to it is one to the connection */
    struct peers *owner;
    struct km_pipe *pipe;
    char from[KM_REMOTE_ADDRESS_MAX];

    /* Written only by the pipe's events. */
    struct km_channel *channel;
    bool is_authenticated;
    uint8_t reply[KM_HELLO_LEN]; /* the last hello that this server sent */
    uint8_t *buffer;             /* decrypted bytes that do not yet form a complete message */
    size_t len;
    size_t cap;
    bool is_member; /* its hello was accepted, and it is in peers->inbound */

    /* Protected by peers->lock while it is in peers->inbound. */
    struct inbound *next;
    bool is_closed; /* by this server; further messages are ignored */
    bool is_mutual; /* it has sent a message, so it has accepted this server's hello too */
    struct km_hello hello;
    int64_t opened_ms;
    int64_t last_received_ms;
    long long not_after; /* of its certificate, in seconds since the epoch */
    char name[KM_NAME_MAX + 1];
};

/* Requires peers->lock. A reply that the kernel has taken is still delivered. */
static void inbound_close(struct inbound *conn)
{
    conn->is_closed = true;
    km_pipe_close(conn->pipe);
}

/* --- opening and closing connections */

static void close_entry(struct km_admission_entry *entry, enum km_close_cause cause)
{
    struct inbound *conn = (struct inbound *)entry;

    if (cause == KM_CLOSE_EVICTED)
        km_log_limited(&conn->owner->limiter, KM_LOG_WARN,
                       "peer listener: too many unauthenticated connections (from %s)", conn->from);
    km_pipe_close(conn->pipe);
}

/* Requires peers->lock. */
static bool is_member_source(const struct peers *peers, const struct km_remote_source *source)
{
    for (size_t i = 0; i < peers->n_members; i++)
        for (enum member_source kind = 0; kind < MEMBER_SOURCES; kind++)
            if (memcmp(&peers->members[i].sources[kind], source, sizeof(*source)) == 0)
                return true;

    return false;
}

static size_t get_member_sources(void *arg, struct km_remote_source *ret)
{
    struct peers *peers = arg;
    size_t n = 0;

    pthread_mutex_lock(&peers->lock);
    for (size_t i = 0; i < peers->n_members; i++)
        for (enum member_source kind = 0; kind < MEMBER_SOURCES; kind++)
            if (n < KM_OVERFLOW_SOURCES_MAX)
                ret[n++] = peers->members[i].sources[kind];

    pthread_mutex_unlock(&peers->lock);
    return n;
}

void km_inbound_prefer(struct peers *peers, uint64_t id, enum member_source kind,
                       struct km_remote_source source)
{
    pthread_mutex_lock(&peers->lock);
    for (size_t i = 0; i < peers->n_members; i++)
        if (peers->members[i].id == id)
            peers->members[i].sources[kind] = source;
    pthread_mutex_unlock(&peers->lock);
}

static void *on_open(void *arg, struct km_pipe *pipe, const struct sockaddr *from)
{
    struct peers *peers = arg;
    struct inbound *conn = calloc(1, sizeof(*conn));

    if (!conn)
        return NULL;

    *conn = (struct inbound){.owner = peers, .pipe = pipe, .opened_ms = km_boot_ms()};
    conn->entry.source = km_remote_source_of(from);
    conn->entry.deadline_ms = km_now_ms() + HANDSHAKE_MS;
    km_remote_address_format(from, conn->from);

    /* Strangers with many addresses could otherwise keep a member from reconnecting. */
    pthread_mutex_lock(&peers->lock);
    conn->entry.is_preferred =
        from->sa_family != AF_UNSPEC && is_member_source(peers, &conn->entry.source);
    pthread_mutex_unlock(&peers->lock);
    km_pipe_prioritize(pipe, conn->entry.is_preferred);

    /* No connection here is marked active, so a member's new one always gets a place. */
    (void)km_admission_add(&peers->admission, &conn->entry);
    return conn;
}

static void on_end(void *arg, const char *violation)
{
    struct inbound *conn = arg;
    struct peers *peers = conn->owner;

    if (violation)
        km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: closed %s: %s", conn->from,
                       violation);

    if (conn->is_member) {
        pthread_mutex_lock(&peers->lock);
        LL_DELETE(peers->inbound, conn);
        pthread_mutex_unlock(&peers->lock);
    }

    km_admission_remove(&peers->admission, &conn->entry);
    km_pipe_unref(conn->pipe);
    km_channel_free(conn->channel);
    free(conn->buffer);
    free(conn);
}

/* Requires peers->lock, and that the handshake is complete. */
static bool must_verify_again(const struct inbound *conn)
{
    return km_boot_ms() - conn->opened_ms > KM_CHANNEL_AGE_MAX_S * 1000ll ||
           conn->not_after < km_certificate_time_s() ||
           km_channel_trust_epoch(conn->channel) < km_tls_trust_epoch(conn->owner->server_tls);
}

static void on_tick(void *arg)
{
    struct peers *peers = arg;

    pthread_mutex_lock(&peers->lock);
    for (struct inbound *conn = peers->inbound; conn; conn = conn->next)
        if (must_verify_again(conn))
            inbound_close(conn);
    pthread_mutex_unlock(&peers->lock);

    km_admission_close_expired(&peers->admission, km_now_ms());
    km_log_limiter_flush(&peers->limiter);
}

/* --- incoming messages. A handler returns false to close the connection. */

/* Reports a server that has a member's certificate but another id. Requires peers->lock. */
static void report_wrong_id(struct peers *peers, const struct inbound *conn)
{
    char reason[100];
    int len = snprintf(reason, sizeof(reason), WRONG_ID_FORMAT, (unsigned long long)conn->hello.id);

    for (size_t i = 0; i < peers->n_members; i++)
        if (!strcmp(peers->members[i].name, conn->name))
            (void)!km_peers_post(peers, EVENT_ERROR, peers->members[i].id, (const uint8_t *)reason,
                                 (size_t)len + 1);
}

/* Replies to a hello or a ping with this server's hello. */
static bool acknowledge(struct inbound *conn, const struct km_pipe_header *header,
                        enum km_hello_verdict verdict)
{
    const uint8_t *frame;
    size_t len;

    pthread_mutex_lock(&conn->owner->lock);
    struct km_hello hello = conn->owner->hello;
    pthread_mutex_unlock(&conn->owner->lock);

    hello.verdict = verdict;
    if (!km_hello_encode(&hello, conn->owner->member_key, conn->channel, conn->reply) ||
        km_channel_seal(conn->channel, conn->reply, KM_HELLO_LEN, false /* has_more */, &frame,
                        &len) != KM_OK)
        return false;

    km_pipe_send(conn->pipe, header, frame, len);
    return true;
}

/* Requires peers->lock. */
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

    /* A server that is no member is reported only for another history, under the id 0. */
    uint64_t id = km_peers_find_member(peers, conn->hello.id, conn->name) ? conn->hello.id : 0;
    if (id != 0 || verdict == KM_HELLO_OTHER_ORIGIN || verdict == KM_HELLO_OTHER_HISTORY)
        (void)!km_peers_post(peers, EVENT_MISMATCH, id, (const uint8_t *)reason,
                             strlen(reason) + 1);
}

/* Requires peers->lock. */
static void add_member(struct peers *peers, struct inbound *conn)
{
    /* Messages still arriving on the member's previous connection would be out of order. */
    for (struct inbound *other = peers->inbound; other; other = other->next)
        if (other->hello.id == conn->hello.id)
            inbound_close(other);

    conn->is_member = true;
    LL_PREPEND(peers->inbound, conn);
}

/* Handles the first message of a connection. */
static bool handle_hello(struct inbound *conn, const struct km_pipe_header *header,
                         const uint8_t *data, size_t len)
{
    struct peers *peers = conn->owner;

    if (!km_hello_decode(data, len, conn->channel, &conn->hello)) {
        km_log_limited(&peers->limiter, KM_LOG_WARN,
                       "peer listener: %s: hello with an unknown format or a bad signature",
                       conn->name);
        return false;
    }

    pthread_mutex_lock(&peers->lock);
    enum km_hello_verdict verdict = km_peers_check_hello(peers, conn->name, &conn->hello);

    /* The listener opens before the replica has loaded the members. Until then, close without a
     * verdict; the other server connects again. */
    if ((verdict == KM_HELLO_NOT_MEMBER && !peers->members) || must_verify_again(conn)) {
        pthread_mutex_unlock(&peers->lock);
        return false;
    }

    if (verdict == KM_HELLO_ACCEPTED)
        add_member(peers, conn);
    else
        report_refusal(peers, conn, verdict);
    pthread_mutex_unlock(&peers->lock);

    if (conn->is_member) {
        km_admission_exempt(&peers->admission, &conn->entry);
        km_inbound_prefer(peers, conn->hello.id, SOURCE_CONNECTED, conn->entry.source);
        km_pipe_set_group(conn->pipe, "members");
    }

    return acknowledge(conn, header, verdict) && conn->is_member;
}

static bool post_message(struct inbound *conn, const uint8_t *data, size_t len)
{
    struct peers *peers = conn->owner;

    pthread_mutex_lock(&peers->lock);
    conn->is_mutual = true;
    bool is_posted =
        !conn->is_closed && km_peers_post(peers, EVENT_MESSAGE, conn->hello.id, data, len);
    pthread_mutex_unlock(&peers->lock);

    return is_posted;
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
    /* Without this test, a long message would be copied once for each of its frames. */
    if (n > 0)
        memmove(conn->buffer, conn->buffer + n, conn->len - n);
    conn->len -= n;
    if (conn->len > 0 || conn->cap <= BUFFER_KEPT)
        return;

    free(conn->buffer);
    conn->buffer = NULL;
    conn->cap = 0;
}

/* Handles all complete messages in the buffer. */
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

        bool is_ok =
            conn->is_member ? post_message(conn, body, n) : handle_hello(conn, header, body, n);
        if (!is_ok)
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
        km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: closed %s: %s", conn->from,
                       km_channel_error(conn->channel)->cause);
        return false;
    }

    /* An empty frame with has_more is a ping. */
    if (len == 0)
        return has_more && conn->is_member && acknowledge(conn, header, KM_HELLO_ACCEPTED);

    return append(conn, out, len) && take_messages(conn, header);
}

static bool open_channel(struct inbound *conn)
{
    pthread_mutex_lock(&conn->owner->lock);
    struct km_tls *tls = km_tls_ref(conn->owner->server_tls);
    pthread_mutex_unlock(&conn->owner->lock);

    enum km_err err = km_channel_new(tls, NULL, NULL, &conn->channel);
    km_tls_unref(tls);
    return err == KM_OK;
}

static bool handle_handshake(struct inbound *conn, const struct km_pipe_header *header,
                             const uint8_t *in, size_t in_len)
{
    struct peers *peers = conn->owner;
    const uint8_t *out;
    size_t len;
    bool is_done = false;

    if (!conn->channel && !open_channel(conn))
        return false;

    enum km_err err = km_channel_handshake(conn->channel, in, in_len, &out, &len, &is_done);

    if (len > 0)
        km_pipe_send(conn->pipe, header, out, len); /* after a failure, this is the TLS alert */
    if (err != KM_OK) {
        km_log_limited(&peers->limiter, KM_LOG_WARN, "peer listener: refused %s: %s", conn->from,
                       km_channel_error(conn->channel)->cause);
        return false;
    }

    if (!is_done)
        return true;

    const struct km_identity *identity = km_channel_peer(conn->channel);
    if (!identity || identity->role != KM_ROLE_SERVER) {
        km_log_limited(&peers->limiter, KM_LOG_WARN,
                       "peer listener: refused %s: not a server certificate",
                       identity ? identity->uri : "unknown");
        return false;
    }

    km_channel_keep_buffers(conn->channel);
    snprintf(conn->name, sizeof(conn->name), "%s", identity->name);
    conn->not_after = identity->not_after;
    conn->is_authenticated = true;
    km_pipe_prioritize(conn->pipe, true); /* its hello need not wait for strangers */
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

/* --- functions for the event loop */

void km_inbound_check(struct peers *peers)
{
    pthread_mutex_lock(&peers->lock);
    for (struct inbound *conn = peers->inbound; conn; conn = conn->next)
        if (km_peers_check_hello(peers, conn->name, &conn->hello) != KM_HELLO_ACCEPTED)
            inbound_close(conn);
    pthread_mutex_unlock(&peers->lock);
}

int64_t km_inbound_last_received_ms(struct peers *peers, uint64_t id)
{
    int64_t last_received_ms = 0;

    pthread_mutex_lock(&peers->lock);
    for (const struct inbound *conn = peers->inbound; conn; conn = conn->next)
        if (!conn->is_closed && conn->hello.id == id)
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
                                    .n_group_threads = 1,
                                    .body_max = KM_FRAME_MAX,
                                    .is_reply_optional = true,
                                    .get_preferred_sources = get_member_sources};

    km_admission_init(&peers->admission, UNAUTHENTICATED_MAX, UNAUTHENTICATED_PER_SOURCE,
                      close_entry);

    enum km_err err = km_listener_open(&conf, &events, peers, &peers->listener, error);
    if (err)
        km_admission_fini(&peers->admission);
    return err;
}

void km_inbound_close(struct peers *peers)
{
    km_listener_stop(peers->listener);
    km_admission_close_all(&peers->admission);
    km_listener_close(peers->listener);
    km_admission_fini(&peers->admission);
}
