/* SPDX-License-Identifier: Apache-2.0
 *
 * The client protocol on top of listener.h: the TLS handshake, multi-part messages, and each
 * identity's share of connections and buffers.
 *
 * A new connection waits until a thread begins its handshake. Waiting costs little, whereas clients
 * that are turned away dial again, so many may wait. A handshake that has begun holds more memory,
 * has a lower limit, and is finished before another begins.
 *
 * A connection has one request in progress at a time. Its state belongs to the thread that has
 * that request: first an I/O thread, and then whichever thread replies.
 */
#include "server/net/client_listener.h"

#include "common/client/client.h"
#include "common/net/admission.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/try.h"
#include "common/util/clock.h"
#include "common/util/log_limiter.h"
#include "common/util/secret.h"
#include "common/wire/message.h"
#include "common/wire/streaming.h"
#include "server/net/listener.h"
#include "server/util/allocator.h"
#include "server/util/fair_share.h"

#include <assert.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/resource.h>

#define HANDSHAKE_FRAMES_MAX 4u /* a client needs two, or three after a HelloRetryRequest */
#define REFUSAL_MS 300          /* time for a TLS alert to reach a refused client */
#define PART_TIMEOUT_MS 30000   /* between two parts of one message */

/* Limits on unauthenticated connections. A thread needs a second or two to begin this many. */
#define WAITING_MAX 16384u
#define BEGUN_PER_THREAD 1024u

/* An anonymous caller needs up to three to check for removed servers and to exchange its JWT. */
#define PRIORITIZED_REQUESTS 3u

/* A connection counts as used from this request on. A spare one has no requests, and one that the
 * check for removed servers has left open has one for each login. */
#define USED_REQUESTS 4u

/* This many connections keep their TLS buffers between messages, which takes about 17 MB. */
#define CACHED_CHANNELS_MAX 512u

/* Reserved for administrators, and the same amounts again for other servers. */
#define BUFFER_RESERVE (128u * 1024 * 1024)
#define CONNECTION_RESERVE 1024u

#define OWN_DESCRIPTORS 1024u /* for the database, the audit log, other ports and HSM sessions */

static const char connections_full[] = "this identity's share of the connections is full; close "
                                       "some, or raise connections_max and the open file limit";
static const char buffers_full[] =
    "this identity's share of the message buffers is full; exchange fewer large messages at once";

struct km_client_listener {
    atomic_int refs;                     /* the owner's, and one for each connection */
    struct km_client_listener_conf conf; /* without its address */
    struct km_listener *port;
    km_client_handler on_request;
    void *arg;
    pthread_mutex_t tls_lock;
    struct km_tls *tls;
    atomic_uint trust_epoch;       /* of `tls`, for readers without the lock */
    struct km_admission waiting;   /* connections whose handshake has not begun */
    struct km_admission admission; /* all other connections */
    struct km_log_limiter limiter;
    struct km_fair_share *connections;
    struct km_fair_share *buffers; /* bytes of multi-part requests and replies */
    atomic_uint n_admitted;
    atomic_uint n_used;
    unsigned n_descriptors;      /* for waiting and admitted connections together */
    int64_t next_sweep_ms;       /* for the connections of revoked certificates; used by on_tick */
    struct km_identity expiring; /* likewise; see note_expiring. Its not_after is 0 for none. */

    /* See struct km_client_listener_counts. */
    atomic_ullong accepted;
    atomic_ullong authenticated;
    atomic_ullong refused_tls;
    atomic_ullong refused_limit;
    atomic_ullong timed_out;
    atomic_ullong malformed;
    atomic_ullong requests;
    atomic_ullong handshakes_completed;
    atomic_ullong handshakes_refused;
    atomic_ullong handshakes_withdrawn;
    atomic_ullong handshakes_abandoned;
    atomic_ullong handshake_time_us;
};

struct connection {
    struct km_admission_entry entry; /* first, so that a pointer to it is one to the connection */
    struct km_admission_entry waiting_entry;
    struct km_client_listener *owner;
    struct km_pipe *pipe;
    struct in6_addr host;
    char address[KM_REMOTE_ADDRESS_MAX];
    atomic_int refs; /* the pipe's until on_end, and the request in progress */
    atomic_bool is_closing;
    atomic_bool is_expiring; /* a message has arrived while the certificate was near its end */

    /* The fields below belong to the thread that has the request in progress. */
    struct km_channel *channel;
    unsigned n_handshakes;
    uint64_t handshake_time_us;
    uint64_t n_requests;
    bool should_retry; /* the handshake failed only because this server is not ready */
    bool is_unproven;  /* check_issuer has returned KM_ERR_DENIED */
    bool is_authenticated;
    struct km_identity identity; /* valid once is_authenticated is set */
    bool gets_no_share;          /* anonymous, or revoked at the time of the handshake */
    atomic_bool is_admitted;     /* charged to the identity's share of the connections */
    const char *refusal;         /* why the current request is being discarded, or NULL */

    /* The frame that came with the handshake, until the handshake's last reply has been written. */
    uint8_t *early_request;
    size_t early_request_len;

    /* The parts of a multi-part request that have arrived. */
    uint8_t *request_data;
    size_t request_len;
    size_t request_cap;

    /* A multi-part reply, of which reply_sent bytes have been sent. */
    uint8_t *reply_data;
    size_t reply_len;
    size_t reply_sent;
};

struct km_client_request {
    struct connection *conn;
    struct km_pipe_header header; /* repeated in the reply */
};

/* --- lifetimes */

static void unref_listener(struct km_client_listener *listener)
{
    if (!listener || atomic_fetch_sub(&listener->refs, 1) != 1)
        return;

    km_admission_fini(&listener->waiting);
    km_admission_fini(&listener->admission);
    km_log_limiter_fini(&listener->limiter);
    km_fair_share_free(listener->connections);
    km_fair_share_free(listener->buffers);
    km_tls_unref(listener->tls);
    pthread_mutex_destroy(&listener->tls_lock);
    free(listener);
}

/* Allocates `size` bytes and charges them to the identity. Returns NULL if its share is full or
 * memory is short. */
static uint8_t *new_buffer(struct connection *conn, size_t size)
{
    struct km_client_listener *listener = conn->owner;

    if (!km_fair_share_acquire(listener->buffers, &conn->identity, size))
        return NULL;

    uint8_t *buffer = malloc(size);
    if (!buffer)
        km_fair_share_release(listener->buffers, &conn->identity, size);
    return buffer;
}

static void drop_buffer(struct connection *conn, uint8_t **buffer, size_t used, size_t size)
{
    if (!*buffer)
        return;

    km_wipe(*buffer, used);
    free(*buffer);
    *buffer = NULL;
    km_fair_share_release(conn->owner->buffers, &conn->identity, size);
}

static void drop_request(struct connection *conn)
{
    /* An idle connection would otherwise keep an imported key or a PIN. */
    if (conn->channel)
        km_channel_wipe(conn->channel);

    drop_buffer(conn, &conn->request_data, conn->request_len, conn->request_cap);
    conn->request_len = 0;
    conn->request_cap = 0;
}

static void drop_reply(struct connection *conn)
{
    drop_buffer(conn, &conn->reply_data, conn->reply_len, conn->reply_len);
    conn->reply_len = 0;
    conn->reply_sent = 0;
}

static void unref_conn(struct connection *conn)
{
    struct km_client_listener *listener = conn->owner;

    if (atomic_fetch_sub(&conn->refs, 1) != 1)
        return;
    if (conn->is_admitted) {
        atomic_fetch_sub(&listener->n_admitted, 1);
        km_fair_share_release(listener->connections, &conn->identity, 1);
    }

    if (!conn->gets_no_share && conn->n_requests >= USED_REQUESTS)
        atomic_fetch_sub(&listener->n_used, 1);

    drop_request(conn);
    free(conn->early_request);
    km_channel_free(conn->channel);
    drop_reply(conn);
    km_pipe_unref(conn->pipe);
    free(conn);
    unref_listener(listener);
}

/* The caller must have the connection's request in progress. */
static void close_connection(struct connection *conn)
{
    conn->is_closing = true;
    km_pipe_close(conn->pipe);
}

/* --- replies */

/* Encrypts one frame. On failure, closes the connection and returns false. */
static bool seal(struct connection *conn, const uint8_t *data, size_t len, bool has_more,
                 const uint8_t **ret, size_t *ret_len)
{
    if (km_channel_seal(conn->channel, data, len, has_more, ret, ret_len) == KM_OK)
        return true;
    close_connection(conn);
    return false;
}

/* The first part answers the request. Each later one follows an acknowledgment or, with streaming,
 * the previous part. */
static void send_reply_part(void *arg, const struct km_pipe_header *header)
{
    struct connection *conn = arg;
    struct km_client_listener *listener = conn->owner;
    const uint8_t *part = conn->reply_data + conn->reply_sent;
    const uint8_t *frame;
    size_t frame_len;
    size_t left = conn->reply_len - conn->reply_sent;
    size_t len = MIN(left, KM_PART_MAX);
    bool has_more = len < left;
    bool is_followed =
        has_more && !km_streaming_needs_acknowledgment(conn->channel, conn->reply_sent == 0);
    bool is_sealed = seal(conn, part, len, has_more, &frame, &frame_len);

    conn->reply_sent += len;
    km_admission_set_deadline(&listener->admission, &conn->entry,
                              has_more ? km_now_ms() + PART_TIMEOUT_MS : 0);

    /* Clean up first: once the frame is sent, another thread may get the next request. */
    if (!has_more)
        drop_reply(conn);
    if (is_sealed && is_followed)
        km_pipe_send_more(conn->pipe, header, frame, frame_len, send_reply_part);
    else if (is_sealed)
        km_pipe_send(conn->pipe, header, frame, frame_len);
}

/* Ends the current request with a reply of at most KM_PART_MAX bytes. */
static void send_short_reply(struct connection *conn, const struct km_pipe_header *header,
                             const uint8_t *data, size_t len)
{
    const uint8_t *frame;
    size_t frame_len;
    bool is_sealed = seal(conn, data, len, false /* has_more */, &frame, &frame_len);

    /* Not earlier, because `data` may point into the request. */
    drop_request(conn);
    if (is_sealed)
        km_pipe_send(conn->pipe, header, frame, frame_len);
}

static void count_refusal(struct connection *conn, const char *reason)
{
    atomic_fetch_add(&conn->owner->refused_limit, 1);
    km_log_limited(&conn->owner->limiter, KM_LOG_WARN, "refused %s %s: %s", conn->address,
                   conn->identity.uri, reason);
}

static void send_refusing_reply(struct connection *conn, const struct km_pipe_header *header,
                                Kmw__Reply *reply)
{
    uint8_t packed[256];

    reply->version = KM_WIRE_VERSION;
    assert(kmw__reply__get_packed_size(reply) <= sizeof(packed));

    count_refusal(conn, reply->reason);
    conn->refusal = NULL;
    send_short_reply(conn, header, packed, kmw__reply__pack(reply, packed));
}

/* Ends the current request with a Reply that names the limit it exceeded. */
static void send_refusal(struct connection *conn, const struct km_pipe_header *header,
                         Kmw__Reply__Verdict verdict, CK_RV rv, const char *reason)
{
    Kmw__Reply reply = KMW__REPLY__INIT;

    reply.verdict = verdict;
    reply.rv = rv;
    reply.reason = (char *)reason;
    send_refusing_reply(conn, header, &reply);
}

/* BUSY would make a workload wait, so refuse as the service does. The workload then renews. */
static void send_certificate_ended(struct connection *conn, const struct km_pipe_header *header)
{
    Kmw__Reply reply = KMW__REPLY__INIT;

    reply.rv = CKR_FUNCTION_REJECTED;
    reply.failure = KMW__REPLY__FAILURE__DENIED;
    reply.rule = (char *)KM_RULE_NOT_ENROLLED;
    reply.reason = (char *)"this certificate has ended or is revoked; exchange a new JWT";
    reply.remedy = (char *)"exchange a new JWT";
    send_refusing_reply(conn, header, &reply);
}

static void send_long_reply(struct connection *conn, const struct km_pipe_header *header,
                            const uint8_t *data, size_t len)
{
    conn->reply_data = new_buffer(conn, len);
    if (!conn->reply_data) { /* not BUSY, because the request has been executed */
        send_refusal(conn, header, KMW__REPLY__VERDICT__UNDECIDED, CKR_DEVICE_MEMORY, buffers_full);
        return;
    }

    memcpy(conn->reply_data, data, len);
    conn->reply_len = len;
    conn->reply_sent = 0;
    drop_request(conn);
    send_reply_part(conn, header);
}

void km_client_listener_reply(struct km_client_request *request, const uint8_t *data, size_t len)
{
    struct connection *conn = request->conn;

    /* Not before its first reply, or pods that start together would keep evicting each other. */
    if (conn->identity.is_anonymous)
        km_admission_set_active(&conn->owner->admission, &conn->entry, false /* is_active */);

    if (len <= KM_PART_MAX)
        send_short_reply(conn, &request->header, data, len);
    else if (len <= KM_MESSAGE_MAX)
        send_long_reply(conn, &request->header, data, len);
    else
        send_refusal(conn, &request->header, KMW__REPLY__VERDICT__ANSWER, CKR_DEVICE_MEMORY,
                     "the reply exceeds the message size limit");

    unref_conn(conn);
    free(request);
}

/* --- incoming messages. Each handler either replies or closes the connection. */

static void count_malformed(struct connection *conn, const char *reason)
{
    atomic_fetch_add(&conn->owner->malformed, 1);
    km_log_limited(&conn->owner->limiter, KM_LOG_WARN, "closed %s %s: %s", conn->address,
                   conn->is_authenticated ? conn->identity.uri : "(unknown)", reason);
}

static void refuse_malformed(struct connection *conn, const char *reason)
{
    count_malformed(conn, reason);
    close_connection(conn);
}

/* Closes a connection whose handshake failed. If there is a TLS alert to send, the connection
 * stays open for REFUSAL_MS. */
static void refuse_handshake(struct connection *conn, const struct km_pipe_header *header,
                             enum km_err err, const uint8_t *frame, size_t len)
{
    struct km_client_listener *listener = conn->owner;

    if (err == KM_ERR_PROTO || err == KM_ERR_VERSION) {
        refuse_malformed(conn, km_channel_error(conn->channel)->cause);
        return;
    }

    atomic_fetch_add(&listener->refused_tls, 1);
    km_log_limited(&listener->limiter, KM_LOG_WARN, "refused %s: %s", conn->address,
                   km_channel_error(conn->channel)->cause);
    if (len == 0 || conn->should_retry) {
        close_connection(conn);
        return;
    }

    /* It keeps counting, or one address could use up the descriptors with failed handshakes. */
    conn->is_closing = true;
    km_admission_set_active(&listener->admission, &conn->entry, false /* is_active */);
    km_admission_set_deadline(&listener->admission, &conn->entry, km_now_ms() + REFUSAL_MS);
    km_pipe_send(conn->pipe, header, frame, len);
}

static enum km_err new_channel(struct km_client_listener *listener, struct km_channel **ret)
{
    pthread_mutex_lock(&listener->tls_lock);
    struct km_tls *tls = km_tls_ref(listener->tls);
    pthread_mutex_unlock(&listener->tls_lock);

    enum km_err err = km_channel_new(tls, NULL, NULL, ret);
    km_tls_unref(tls);

    /* An alert makes the client give up, so a server that cannot tell yet refuses in is_issued. */
    if (!err && listener->conf.check_issuer &&
        listener->conf.check_issuer(listener->arg, NULL) != KM_ERR_IDENTITY)
        km_channel_accept_anonymous(*ret);
    return err;
}

static bool is_issued(void *arg, X509 *cert)
{
    struct connection *conn = arg;
    const struct km_client_listener *listener = conn->owner;

    if (!listener->conf.check_issuer)
        return false;

    enum km_err err = listener->conf.check_issuer(listener->arg, cert);
    conn->should_retry = err == KM_ERR_CLOSED;
    conn->is_unproven = err == KM_ERR_DENIED;
    return err == KM_OK || conn->is_unproven;
}

static bool is_too_old(const struct connection *conn)
{
    return km_now_ms() - conn->entry.opened_ms > KM_CHANNEL_AGE_MAX_S * 1000LL;
}

static bool is_revoked(const struct connection *conn)
{
    const struct km_client_listener *listener = conn->owner;

    return listener->conf.is_revoked && listener->conf.is_revoked(listener->arg, &conn->identity);
}

/* Charges an authenticated connection to its identity, unless that is done already. Beyond the
 * identity's share, the connection keeps the deadline and the limits of an unauthenticated one,
 * which leaves time to tell the client why its request is refused. */
static bool admit(struct connection *conn)
{
    struct km_client_listener *listener = conn->owner;

    if (conn->is_admitted)
        return true;
    if (!km_fair_share_acquire(listener->connections, &conn->identity, 1))
        return false;

    conn->is_admitted = true;
    if (atomic_fetch_add(&listener->n_admitted, 1) < CACHED_CHANNELS_MAX)
        km_channel_keep_buffers(conn->channel);
    atomic_fetch_add(&listener->authenticated, 1);
    km_admission_exempt(&listener->admission, &conn->entry);
    return true;
}

static void count_excess(struct connection *conn)
{
    atomic_fetch_add(&conn->owner->refused_limit, 1);
    km_log_limited(&conn->owner->limiter, KM_LOG_WARN,
                   "too many unauthenticated connections (from %s)", conn->address);
}

/* Ends the wait of a connection. Returns false if the connection must be closed instead. */
static bool begin_handshake(struct connection *conn)
{
    struct km_client_listener *listener = conn->owner;

    conn->entry.source = conn->waiting_entry.source;
    conn->entry.opened_ms = km_now_ms();
    conn->entry.deadline_ms = conn->entry.opened_ms + listener->conf.handshake_ms;
    if (!km_admission_add(&listener->admission, &conn->entry)) {
        atomic_fetch_add(&listener->handshakes_refused, 1);
        count_excess(conn);
        conn->is_closing = true;
        return false;
    }

    /* Only now, so that km_client_listener_close finds the connection in one of the two. */
    km_admission_remove(&listener->waiting, &conn->waiting_entry);

    /* In a storm of connections, the work on a handshake is lost unless it is finished soon. */
    km_admission_set_active(&listener->admission, &conn->entry, true /* is_active */);
    km_pipe_prioritize(conn->pipe, true);
    return new_channel(listener, &conn->channel) == KM_OK;
}

static uint64_t thread_time_us(void)
{
    struct timespec now;

    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000;
}

static void finish_handshake(struct connection *conn)
{
    struct km_client_listener *listener = conn->owner;

    atomic_fetch_add(&listener->handshakes_completed, 1);
    conn->is_authenticated = true;
    conn->identity = *km_channel_peer(conn->channel);

    /* Unlike a TLS alert, the refusal of a request tells an honest workload to renew. */
    if (conn->is_unproven) {
        conn->identity = km_identity_anonymous(conn->identity.cluster);
        conn->identity.is_workload = true;
    }

    memcpy(conn->identity.address, &conn->host, KM_ADDRESS_LEN);

    bool was_revoked = is_revoked(conn);
    conn->gets_no_share = was_revoked || conn->identity.is_anonymous;

    /* Callers without a valid certificate stay within the threads for handshakes. */
    if (!conn->gets_no_share)
        km_pipe_set_group(conn->pipe, conn->identity.uri);

    if (was_revoked) {
        km_admission_set_active(&listener->admission, &conn->entry, false /* is_active */);
    } else if (!conn->gets_no_share && !admit(conn)) {
        count_refusal(conn, connections_full);
        km_admission_set_active(&listener->admission, &conn->entry, false /* is_active */);
    }
}

static void on_message(void *arg, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len);

static void on_early_request(void *arg, const struct km_pipe_header *header)
{
    struct connection *conn = arg;
    KM_CLEANUP(km_freep) uint8_t *frame = KM_TAKE(conn->early_request);

    on_message(conn, header, frame, conn->early_request_len);
}

static void on_handshake(struct connection *conn, const struct km_pipe_header *header,
                         const uint8_t *body, size_t body_len)
{
    const uint8_t *frame = NULL;
    size_t len = 0;
    bool is_done = false;

    /* A client resets the connection when it gives up, or when another server was faster. */
    if (km_pipe_is_reset(conn->pipe) || (!conn->channel && !begin_handshake(conn))) {
        km_pipe_close(conn->pipe);
        return;
    }

    if (++conn->n_handshakes > HANDSHAKE_FRAMES_MAX) {
        refuse_malformed(conn, "too many handshake messages");
        return;
    }

    km_channel_accept_enrolled(conn->channel, is_issued, conn);

    enum km_err err = km_channel_handshake(conn->channel, body, body_len, &frame, &len, &is_done);
    if (err != KM_OK) {
        refuse_handshake(conn, header, err, frame, len);
        return;
    }

    if (is_done) {
        finish_handshake(conn);
        conn->early_request =
            km_channel_take_early_request(conn->channel, &conn->early_request_len);
    }

    km_pipe_send_more(conn->pipe, header, frame, len,
                      conn->early_request ? on_early_request : NULL);
}

/* Appends a part to conn->request_data. Returns false if no buffer is available. */
static bool append_part(struct connection *conn, const uint8_t *data, size_t len)
{
    /* realloc could leave a copy of the request in freed memory. */
    if (conn->request_len + len > conn->request_cap) {
        size_t cap = MIN(2 * conn->request_len + len, KM_MESSAGE_MAX);
        uint8_t *request_data = new_buffer(conn, cap);
        if (!request_data)
            return false;

        size_t have = conn->request_len;
        if (have > 0)
            memcpy(request_data, conn->request_data, have);
        drop_buffer(conn, &conn->request_data, have, conn->request_cap);
        conn->request_data = request_data;
        conn->request_cap = cap;
    }

    memcpy(conn->request_data + conn->request_len, data, len);
    conn->request_len += len;
    return true;
}

static void call_handler(struct connection *conn, const struct km_pipe_header *header,
                         const uint8_t *data, size_t len)
{
    struct km_client_listener *listener = conn->owner;
    struct km_client_request *request = malloc(sizeof(*request));

    if (!request) {
        close_connection(conn);
        return;
    }

    *request = (struct km_client_request){conn, *header};
    atomic_fetch_add(&conn->refs, 1);
    atomic_fetch_add_explicit(&listener->requests, 1, memory_order_relaxed);
    listener->on_request(listener->arg, request, &conn->identity, data, len);
}

/* Handles one part of a request. The client expects a reply only after its last part, so a
 * refused request is read to its end and discarded. */
static void on_request_part(struct connection *conn, const struct km_pipe_header *header,
                            const uint8_t *data, size_t len, bool has_more)
{
    struct km_client_listener *listener = conn->owner;
    bool is_first = !conn->request_data && !conn->refusal;
    bool is_multipart = has_more || !is_first;

    /* A client that times out closes the connection, and its next handshake adds to the load. */
    if (km_pipe_is_overdue(conn->pipe))
        conn->refusal = "this identity's requests wait too long for a thread; send fewer at once";
    if (conn->gets_no_share && is_multipart)
        conn->refusal = "this certificate is revoked or missing";
    if (!conn->gets_no_share && !admit(conn))
        conn->refusal = connections_full;
    if (is_multipart && !conn->refusal && !append_part(conn, data, len)) {
        conn->refusal = buffers_full;
        drop_request(conn);
    }

    if (is_multipart && conn->is_admitted)
        km_admission_set_deadline(&listener->admission, &conn->entry,
                                  has_more ? km_now_ms() + PART_TIMEOUT_MS : 0);

    if (has_more && !km_streaming_needs_acknowledgment(conn->channel, is_first)) {
        km_pipe_skip_reply(conn->pipe);
    } else if (has_more) {
        if (seal(conn, NULL, 0, false /* has_more */, &data, &len))
            km_pipe_send(conn->pipe, header, data, len);
    } else if (conn->refusal && conn->identity.is_workload && is_revoked(conn)) {
        send_certificate_ended(conn, header);
    } else if (conn->refusal) {
        send_refusal(conn, header, KMW__REPLY__VERDICT__BUSY, CKR_DEVICE_MEMORY, conn->refusal);
    } else if (conn->request_data) {
        call_handler(conn, header, conn->request_data, conn->request_len);
    } else {
        call_handler(conn, header, data, len);
    }
}

static void on_data(struct connection *conn, const struct km_pipe_header *header,
                    const uint8_t *body, size_t body_len)
{
    const struct km_identity *peer = &conn->identity;
    const uint8_t *data;
    size_t len;
    bool has_more;

    if (++conn->n_requests == USED_REQUESTS && !conn->gets_no_share)
        atomic_fetch_add(&conn->owner->n_used, 1);

    /* An anonymous or revoked caller shares the threads for handshakes. It loses its priority after
     * a few requests, so that further ones cannot starve new handshakes. */
    if (conn->gets_no_share && conn->n_requests >= PRIORITIZED_REQUESTS)
        km_pipe_prioritize(conn->pipe, false);

    const long long now_s = km_certificate_time_s();
    bool has_expired = !peer->is_anonymous && peer->not_after < now_s;
    bool has_trust_changed = km_channel_trust_epoch(conn->channel) < conn->owner->trust_epoch;

    /* The client reconnects, and its certificate is then verified again. */
    if (is_too_old(conn) || has_expired || has_trust_changed) {
        close_connection(conn);
        return;
    }

    /* A workload's certificate is always about to end. */
    if (peer->role == KM_ROLE_CLIENT && !peer->is_anonymous && !peer->is_workload &&
        km_expiry_is_near((struct km_validity){peer->not_before, peer->not_after}, now_s))
        conn->is_expiring = true;

    if (km_channel_open(conn->channel, body, body_len, &data, &len, &has_more) != KM_OK)
        refuse_malformed(conn, km_channel_error(conn->channel)->cause);
    else if (conn->reply_data && (len > 0 || has_more))
        refuse_malformed(conn, "new request before the previous reply was read");
    else if (conn->reply_data)
        send_reply_part(conn, header);
    else if (len == 0)
        refuse_malformed(conn, "empty message");
    else if (conn->request_len + len > KM_MESSAGE_MAX)
        refuse_malformed(conn, "message exceeds the size limit");
    else
        on_request_part(conn, header, data, len, has_more);
}

static void on_message(void *arg, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len)
{
    struct connection *conn = arg;

    if (conn->is_closing) {
        close_connection(conn);
    } else if (conn->is_authenticated) {
        on_data(conn, header, body, len);
    } else {
        uint64_t start_us = thread_time_us();

        on_handshake(conn, header, body, len);

        /* Count only completed ones, or a stranger could falsify their average cost. */
        conn->handshake_time_us += thread_time_us() - start_us;
        if (conn->is_authenticated)
            atomic_fetch_add(&conn->owner->handshake_time_us, conn->handshake_time_us);
    }
}

/* --- opening and closing connections */

static void on_end(void *arg, const char *violation)
{
    struct connection *conn = arg;
    struct km_client_listener *listener = conn->owner;

    km_admission_remove(&listener->waiting, &conn->waiting_entry);
    km_admission_remove(&listener->admission, &conn->entry);

    /* A connection that is closing has been counted for its failure. */
    if (violation)
        count_malformed(conn, violation);
    else if (!conn->is_authenticated && !conn->is_closing)
        atomic_fetch_add(
            conn->channel ? &listener->handshakes_abandoned : &listener->handshakes_withdrawn, 1);
    unref_conn(conn);
}

static void close_entry(struct km_admission_entry *entry, enum km_close_cause cause)
{
    struct connection *conn = (struct connection *)entry;
    struct km_client_listener *listener = conn->owner;

    /* A connection that is closing has been counted for its failure. */
    if (cause == KM_CLOSE_EVICTED && !conn->is_closing)
        count_excess(conn);
    if (cause == KM_CLOSE_TIMED_OUT && !conn->is_closing) {
        atomic_fetch_add(&listener->timed_out, 1);
        km_log_limited(&listener->limiter, KM_LOG_WARN, "closed %s: no handshake within %u ms",
                       conn->address, listener->conf.handshake_ms);
    }

    km_pipe_close(conn->pipe);
}

static struct connection *of_waiting_entry(const struct km_admission_entry *entry)
{
    return (struct connection *)((char *)entry - offsetof(struct connection, waiting_entry));
}

static void close_waiting_entry(struct km_admission_entry *entry, enum km_close_cause cause)
{
    struct connection *conn = of_waiting_entry(entry);

    if (cause == KM_CLOSE_EVICTED)
        atomic_fetch_add(&conn->owner->handshakes_refused, 1);

    /* A client that has given up is not late. */
    if (cause == KM_CLOSE_TIMED_OUT && km_pipe_is_reset(conn->pipe))
        cause = KM_CLOSE_OTHER;
    close_entry(&conn->entry, cause);
    if (cause != KM_CLOSE_OTHER)
        conn->is_closing = true;
}

static bool waits_for_server(const struct km_admission_entry *entry)
{
    const struct km_pipe *pipe = of_waiting_entry(entry)->pipe;

    return km_pipe_is_queued(pipe) && !km_pipe_is_reset(pipe);
}

static void *on_open(void *arg, struct km_pipe *pipe, const struct sockaddr *from)
{
    struct km_client_listener *listener = arg;
    struct connection *conn = calloc(1, sizeof(*conn));

    if (!conn)
        return NULL;

    atomic_fetch_add(&listener->accepted, 1);
    atomic_fetch_add(&listener->refs, 1);
    atomic_init(&conn->refs, 1);
    conn->owner = listener;
    conn->pipe = pipe;
    conn->waiting_entry.deadline_ms = km_now_ms() + listener->conf.handshake_ms;
    conn->waiting_entry.source = km_remote_source_of(from);
    conn->host = km_remote_host_of(from);
    km_remote_address_format(from, conn->address);

    /* Only this thread adds waiting connections, so it may change their limit. */
    listener->waiting.total_max =
        MIN(listener->waiting.per_source_max, listener->n_descriptors - listener->n_admitted);
    if (km_admission_add(&listener->waiting, &conn->waiting_entry))
        return conn;

    conn->pipe = NULL; /* the listener keeps its reference */
    unref_conn(conn);
    return NULL;
}

/* Notes an expiring certificate, and returns true if the connection must be closed. The identity of
 * an admitted connection no longer changes, so any thread may read it. */
static bool examine(const struct km_admission_entry *entry)
{
    const struct connection *conn = (const struct connection *)entry;
    struct km_identity *first = &conn->owner->expiring;

    if (!conn->is_admitted)
        return false;
    if (is_revoked(conn))
        return true;

    /* An idle application keeps a connection that it cannot use again, whatever it has loaded. */
    bool is_usable = !is_too_old(conn) && conn->identity.not_after >= km_certificate_time_s();
    if (conn->is_expiring && is_usable &&
        (first->not_after == 0 || conn->identity.not_after < first->not_after))
        *first = conn->identity;
    return false;
}

static void sweep(struct km_client_listener *listener)
{
    const struct km_identity *first = &listener->expiring;

    listener->expiring.not_after = 0;
    km_admission_close_if(&listener->admission, examine);
    if (listener->conf.note_expiring)
        listener->conf.note_expiring(listener->arg, first->not_after != 0 ? first : NULL);
}

static void on_tick(void *arg)
{
    struct km_client_listener *listener = arg;

    km_admission_close_expired(&listener->waiting, km_now_ms());
    km_admission_close_expired(&listener->admission, km_now_ms());
    if (km_now_ms() >= listener->next_sweep_ms) {
        sweep(listener);
        listener->next_sweep_ms = km_now_ms() + listener->conf.handshake_ms;
    }

    km_log_limiter_flush(&listener->limiter);
}

/* --- the listener */

/* About half of the cores, since km_listener_threads counts two threads for each. */
static unsigned handshake_threads(void)
{
    return MAX(km_listener_threads() / 4, 1);
}

/* Sets the limits on connections, reduced if necessary so that descriptors cannot run out. Under a
 * low limit of open files, each fixed amount shrinks to a fraction of what is left. */
static void init_limits(struct km_client_listener *listener)
{
    struct km_client_listener_conf *conf = &listener->conf;
    struct rlimit files;

    if (getrlimit(RLIMIT_NOFILE, &files) != 0)
        files.rlim_cur = RLIM_INFINITY;

    /* One source may use all places, as a NAT gateway does, until another source needs one. */
    unsigned waiting_max = MIN(WAITING_MAX, conf->connections_max);
    unsigned begun_max = MIN(BEGUN_PER_THREAD * handshake_threads(), conf->connections_max);
    begun_max = (unsigned)MIN(begun_max, files.rlim_cur / 8);
    km_admission_init(&listener->waiting, waiting_max, waiting_max, close_waiting_entry);
    km_admission_init(&listener->admission, begun_max, begun_max, close_entry);
    listener->waiting.may_stay = waits_for_server;

    /* Waiting connections also use the descriptors that admitted ones leave; see on_open. */
    rlim_t shared = files.rlim_cur - MIN(files.rlim_cur / 2, OWN_DESCRIPTORS + begun_max);
    rlim_t usable = shared - MIN(shared / 16, waiting_max);
    listener->n_descriptors = (unsigned)MIN(shared, UINT_MAX);

    rlim_t reserve = MIN(usable / 16, CONNECTION_RESERVE);
    rlim_t capacity = MIN(usable - (KM_SHARE_CLASSES - 1) * reserve, conf->connections_max);

    if (capacity < conf->connections_max)
        km_log(KM_LOG_INFO,
               "connections_max is reduced to %u by the limit of %u open files (ulimit -n)",
               (unsigned)capacity, (unsigned)files.rlim_cur);
    conf->connections_max = (unsigned)capacity;
    listener->connections = km_fair_share_new((size_t)capacity, (size_t)reserve);
}

enum km_err km_client_listener_open(const struct km_client_listener_conf *conf, struct km_tls *tls,
                                    km_client_handler on_request, void *arg,
                                    struct km_client_listener **ret, struct km_error *error)
{
    struct km_client_listener *listener = calloc(1, sizeof(*listener));
    if (!listener)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    atomic_init(&listener->refs, 1);
    listener->conf = *conf;
    listener->conf.address = NULL;
    listener->on_request = on_request;
    listener->arg = arg;
    listener->tls = km_tls_ref(tls);
    pthread_mutex_init(&listener->tls_lock, NULL);
    km_log_limiter_init(&listener->limiter);
    init_limits(listener);
    km_allocator_limit_free_memory();
    listener->buffers = km_fair_share_new(conf->buffer_bytes_max, BUFFER_RESERVE);

    static const struct km_pipe_events events = {on_open, on_message, on_end, on_tick};
    const struct km_listener_conf port_conf = {
        .address = conf->address,
        .thread_name = "km-client-io",
        .n_threads = handshake_threads(),
        .n_group_threads = km_listener_threads(),
        .borrows_threads = true,
        .body_max = KM_FRAME_MAX,
    };
    enum km_err err = KM_ERR_NOMEM;

    if (!listener->connections || !listener->buffers)
        km_error_set(error, "out of memory");
    else
        err = km_listener_open(&port_conf, &events, listener, &listener->port, error);
    if (err != KM_OK) {
        km_client_listener_close(listener);
        return err;
    }

    *ret = listener;
    return KM_OK;
}

void km_client_listener_set_tls(struct km_client_listener *listener, struct km_tls *tls)
{
    km_tls_ref(tls);

    pthread_mutex_lock(&listener->tls_lock);
    struct km_tls *old = listener->tls;
    listener->tls = tls;
    listener->trust_epoch = km_tls_trust_epoch(tls);
    pthread_mutex_unlock(&listener->tls_lock);

    km_tls_unref(old);
}

void km_client_listener_close(struct km_client_listener *listener)
{
    if (!listener)
        return;
    if (listener->port)
        km_listener_stop(listener->port);

    km_admission_close_all(&listener->waiting);
    km_admission_close_all(&listener->admission);
    km_listener_close(listener->port);
    unref_listener(listener);
}

void km_client_listener_counts(const struct km_client_listener *listener,
                               struct km_client_listener_counts *ret)
{
    unsigned open_waiting;
    unsigned open_others;

    /* The casts are needed only to take the locks. */
    unsigned n_waiting =
        km_admission_count((struct km_admission *)&listener->waiting, &open_waiting);
    unsigned n_begun =
        km_admission_count((struct km_admission *)&listener->admission, &open_others);

    *ret = (struct km_client_listener_counts){
        .accepted = listener->accepted,
        .authenticated = listener->authenticated,
        .refused_tls = listener->refused_tls,
        .refused_limit = listener->refused_limit,
        .timed_out = listener->timed_out,
        .malformed = listener->malformed,
        .requests = listener->requests,
        .open_now = open_waiting + open_others,
        .used_now = listener->n_used,
        .unauthenticated_now = n_waiting + n_begun,
        .connections_max = listener->conf.connections_max,
        .handshakes.completed = listener->handshakes_completed,
        .handshakes.refused = listener->handshakes_refused,
        .handshakes.withdrawn = listener->handshakes_withdrawn,
        .handshakes.abandoned = listener->handshakes_abandoned,
        .handshakes.time_us = listener->handshake_time_us,
        .handshakes.waiting_now = n_waiting,
        .handshakes.n_threads = handshake_threads(),
    };
}
