/* SPDX-License-Identifier: Apache-2.0
 *
 * One attempt at a request: sends it on a connection, reads the reply and acts on the verdict.
 *
 * Requests are hedged. If the reply is slower than the 99th percentile, the server is probably
 * stopped, cut off or overloaded, so the same bytes go to a second server and the first answer
 * wins. For a key operation this costs one extra computation. A change carries a number, so it
 * is executed once whichever server proposes it. The slower connection returns to the pool,
 * which discards its reply before reusing it.
 *
 * Runs on the calling thread, which polls both sockets.
 */
#include "common/client/attempt.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/streaming.h"
#include "common/wire/timers.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

/* How long a server that replied RETRY_OTHER or BUSY is tried last. */
#define RETRY_OTHER_AVOID_MS 50
#define FOREIGN_AVOID_MS 10000 /* likewise, for a server of another history */

/* Approximate server time per batch. One more batch may be in flight per BATCH_US of round-trip
 * time. */
#define BATCH_US 250

/* The delay before hedging again, if the second server did not answer the request. */
#define NEXT_HEDGE_MS 30

/* The expected latency of a server that has just taken over another one's clients. */
#define TAKEOVER_MS 330

/* The interval between Progress requests. */
#define POLL_MS 250
#define POLL_LEN_MAX 64

/* A server whose Reply.slow_ms reaches this makes no progress that is worth waiting for. */
#define STUCK_MS 1000

static int64_t earlier(int64_t a, int64_t b)
{
    return a < b ? a : b;
}

/* --- sending --- */

static enum km_err send_part(struct km_conn *conn, const uint8_t *part, size_t len, bool has_more,
                             int64_t until)
{
    const uint8_t *frame;
    size_t frame_len;

    KM_TRY(km_channel_seal(conn->channel, part, len, has_more, &frame, &frame_len));
    return km_sp_send(&conn->sp, frame, frame_len, until);
}

/* Receives the next part of the reply. After KM_ERR_TIMEOUT it may be called again. */
static enum km_err receive_part(struct km_conn *conn, int64_t until, const uint8_t **ret,
                                size_t *ret_len, bool *ret_has_more)
{
    const uint8_t *frame;
    size_t len;

    KM_TRY(km_sp_receive(&conn->sp, KM_FRAME_MAX, until, &frame, &len));
    return km_channel_open(conn->channel, frame, len, ret, ret_len, ret_has_more);
}

static enum km_err await_acknowledgment(struct km_conn *conn, int64_t until)
{
    const uint8_t *part;
    size_t len;
    bool has_more;

    KM_TRY(receive_part(conn, until, &part, &len, &has_more));
    return len != 0 || has_more ? KM_ERR_PROTO : KM_OK;
}

static bool is_long(const struct km_outgoing_request *call)
{
    return call->len > KM_PART_MAX;
}

/* Returns when an attempt that was to end at `until` ends, given that a part has just been
 * transferred. A long request that makes progress is not begun again elsewhere. */
static int64_t after_progress(const struct km_outgoing_request *call, int64_t until)
{
    return is_long(call) ? earlier(km_now_ms() + call->attempt_ms, call->deadline) : until;
}

/* Sends all parts of the request without waiting for the reply. `*ret_is_sent` is set if the
 * server may have received the last part. */
static enum km_err send_request(struct km_outgoing_request *call, struct km_conn *conn,
                                int64_t until, bool *ret_is_sent)
{
    size_t at = 0;

    *ret_is_sent = false;
    call->has_reconnected |= conn->idle_since_ms == 0; /* it has never been in the pool */
    if (conn->has_early_request) {
        conn->has_early_request = false;
        *ret_is_sent = true;
        return KM_OK;
    }

    for (; call->len - at > KM_PART_MAX; at += KM_PART_MAX) {
        KM_TRY(send_part(conn, call->bytes + at, KM_PART_MAX, true /* has_more */, until));
        if (km_streaming_needs_acknowledgment(conn->channel, at == 0))
            KM_TRY(await_acknowledgment(conn, until));

        /* The connection works. A busy server may keep its receive window closed for a while, which
         * that limit would take for a failure. */
        if (at == 0)
            km_sp_limit_ack_wait(&conn->sp, false);
        until = after_progress(call, until);
    }

    /* Even if sending fails, the kernel may have accepted every byte. */
    *ret_is_sent = true;
    return send_part(conn, call->bytes + at, call->len - at, false /* has_more */, until);
}

/* --- receiving --- */

static enum km_err unpack(const uint8_t *data, size_t len, Kmw__Reply **ret)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = kmw__reply__unpack(NULL, len, data);

    if (!reply)
        return KM_ERR_PROTO;
    if (reply->version != KM_WIRE_VERSION)
        return KM_ERR_VERSION;
    KM_TRY(km_sanitize_message(&reply->base));

    *ret = KM_TAKE(reply);
    return KM_OK;
}

/* The parts of a long reply that have arrived so far. */
struct joined_parts {
    uint8_t *data;
    size_t len;
    size_t cap;
};

static void joined_parts_fini(struct joined_parts *joined)
{
    km_wipe(joined->data, joined->len);
    free(joined->data);
}

static enum km_err join_part(struct joined_parts *joined, const uint8_t *part, size_t part_len)
{
    size_t len = joined->len + part_len;

    if (part_len == 0 || len > KM_MESSAGE_MAX)
        return KM_ERR_PROTO;

    /* realloc could leave behind a copy that is never wiped. */
    if (len > joined->cap) {
        joined->cap = 2 * len + KM_PART_MAX;
        uint8_t *grown = malloc(joined->cap);
        if (!grown)
            return KM_ERR_NOMEM;

        if (joined->len > 0)
            memcpy(grown, joined->data, joined->len);
        joined_parts_fini(joined);
        joined->data = grown;
    }

    memcpy(joined->data + joined->len, part, part_len);
    joined->len = len;
    return KM_OK;
}

/* Given the first part of a reply, receives the remaining parts and unpacks it. */
static enum km_err receive_whole_reply(const struct km_outgoing_request *call, struct km_conn *conn,
                                       int64_t until, const uint8_t *part, size_t part_len,
                                       bool has_more, Kmw__Reply **ret)
{
    KM_CLEANUP(joined_parts_fini) struct joined_parts joined = {0};

    if (!has_more)
        return unpack(part, part_len, ret);

    KM_TRY(join_part(&joined, part, part_len));
    for (bool is_first = true; has_more; is_first = false) {
        const uint8_t *frame;
        size_t len;

        until = after_progress(call, until);
        if (km_streaming_needs_acknowledgment(conn->channel, is_first))
            KM_TRY(send_part(conn, NULL, 0, false, until)); /* the acknowledgment */
        KM_TRY(km_sp_receive_next(&conn->sp, KM_FRAME_MAX, until, &frame, &len));
        KM_TRY(km_channel_open(conn->channel, frame, len, &part, &part_len, &has_more));
        KM_TRY(join_part(&joined, part, part_len));
    }

    return unpack(joined.data, joined.len, ret);
}

/* --- results --- */

void km_index_raise(_Atomic uint64_t *index, uint64_t value)
{
    uint64_t seen = atomic_load_explicit(index, memory_order_relaxed);
    while (seen < value && !atomic_compare_exchange_weak(index, &seen, value))
        ;
}

static const char *connection_error_text(const struct km_conn *conn, enum km_err err)
{
    if (err == KM_ERR_NET)
        return conn->sp.sys_errno != 0 ? strerror(conn->sp.sys_errno) : "connection closed";
    if (err == KM_ERR_TLS)
        return km_channel_error(conn->channel)->cause;

    return km_err_text(err);
}

static void learn_timing(struct km_cluster_timing *timing, const Kmw__Reply *reply)
{
    if (reply->time_ms != 0)
        km_cluster_time_learn(&timing->time, reply->time_ms, reply->resets_time, km_boot_ms());

    /* A starting server has no time to give, but only an older release refuses the field. */
    if (reply->time_ms != 0 || reply->rv == CKR_FUNCTION_NOT_SUPPORTED)
        timing->is_time_accepted = reply->time_ms != 0;

    if (reply->election_wait_ms != 0) {
        timing->election_wait_ms =
            (unsigned)earlier(reply->election_wait_ms, km_election_max_ms(KM_ELECTION_MAX_MS));
        timing->revocation_wait_ms = (unsigned)earlier(
            reply->revocation_wait_ms, km_revocation_max_ms(KM_ELECTION_MAX_MS, KM_LEASE_MAX_MS));
    }
}

/* Acts on the reply's verdict. Takes `reply` unless the result is KM_ATTEMPT_ANSWERED. */
static enum km_attempt_result handle_verdict(struct km_outgoing_request *call, unsigned server,
                                             Kmw__Reply *reply)
{
    enum km_attempt_result outcome = KM_ATTEMPT_RETRY;

    /* The index and the quorum of another history say nothing about the client's cluster. */
    if (reply->verdict == KMW__REPLY__VERDICT__RETRY_OTHER && call->history != 0 &&
        reply->history != 0 && reply->history != call->history) {
        call->foreign |= 1u << server;
        km_failures_add(&call->failures, server, KM_ERR_NO_LEASE,
                        "it has another history; after a restore, stop the old servers");
        km_pool_avoid(call->pool, server, FOREIGN_AVOID_MS);
        kmw__reply__free_unpacked(reply, NULL);
        return KM_ATTEMPT_RETRY;
    }

    if (reply->resets_index)
        atomic_store(call->index, reply->index);
    km_index_raise(call->index, reply->index);
    learn_timing(call->timing, reply);
    call->replied |= 1u << server;
    call->available |= 1u << server;
    call->silent &= ~(1u << server);
    call->unavailable &= ~(1u << server);
    if (reply->lacks_majority)
        call->without_quorum |= 1u << server;

    /* The server may lag, so its refusal counts only if no other server answers. */
    if (reply->is_unconfirmed) {
        kmw__reply__free_unpacked(call->refusal, NULL);
        call->refusal = reply;
        call->excluded |= 1u << server;
        return KM_ATTEMPT_RETRY;
    }

    if (reply->lacks_key && reply->rv == CKR_FUNCTION_FAILED) {
        call->refusing |= 1u << server;

        /* A refusal would claim that a change with an unknown outcome has had no effect. */
        if (call->accepts_refusal && !(call->is_change && call->may_have_executed))
            reply->verdict = KMW__REPLY__VERDICT__ANSWER;
    }

    switch ((int)reply->verdict) {
    case KMW__REPLY__VERDICT__ANSWER:
        km_pool_note_success(call->pool, server);
        call->without_key &= ~(1u << server);
        return KM_ATTEMPT_ANSWERED;
    default: /* a verdict of a later release; the request may have had an effect */
    case KMW__REPLY__VERDICT__UNDECIDED:
        call->may_have_executed = true;
        km_failures_add(&call->failures, server, KM_ERR_UNDECIDED, "undecided: %s", reply->reason);
        outcome = call->is_retryable ? KM_ATTEMPT_RETRY : KM_ATTEMPT_FAILED;
        break;
    case KMW__REPLY__VERDICT__BUSY:
        km_failures_add(&call->failures, server, KM_ERR_BUSY, "busy: %s", reply->reason);

        /* Stay with the spare (see km_attempt_run), but keep the time for two other attempts. An
         * unconfirmed refusal ends the call after this round, so the round must be complete. */
        call->stays = call->is_on_spare && !call->refusal &&
                      call->deadline - km_now_ms() > 2 * call->attempt_ms;
        if (!call->stays)
            km_pool_avoid(call->pool, server, RETRY_OTHER_AVOID_MS);
        break;
    case KMW__REPLY__VERDICT__RETRY_OTHER:
        km_failures_add(&call->failures, server, KM_ERR_NO_LEASE, "unavailable: %s", reply->reason);
        call->needs_hsm |= reply->lacks_hsm;
        if (reply->lacks_key) {
            call->without_key |= 1u << server;
        } else if (reply->lacks_hsm) {
            call->without_hsm |= 1u << server;
            km_pool_note_no_hsm(call->pool, server);
        } else {
            call->available &= ~(1u << server);
            call->unavailable |= 1u << server;
            km_pool_avoid(call->pool, server, RETRY_OTHER_AVOID_MS);
        }
        break;
    }

    kmw__reply__free_unpacked(reply, NULL);
    return outcome;
}

/* Records that `conn` failed with `err`, and closes it. */
static enum km_attempt_result fail_connection(struct km_outgoing_request *call,
                                              struct km_conn *conn, enum km_err err, bool is_sent)
{
    bool is_broken = err == KM_ERR_NET || err == KM_ERR_TLS;

    km_failures_add(&call->failures, conn->server, err, "%s", connection_error_text(conn, err));
    if (err == KM_ERR_TIMEOUT || conn->sp.sys_errno == ETIMEDOUT)
        km_pool_clear_unused(call->pool, KM_ALL_SERVERS);
    if (err == KM_ERR_TIMEOUT && !call->has_progressed)
        call->silent |= (1u << conn->server) & ~call->available;

    /* An old connection breaks when the server restarts or a firewall forgets it. The server's
     * other connections are then broken too, but a new one may work. */
    if (is_broken && conn->idle_since_ms != 0) {
        km_pool_clear(call->pool, (int)conn->server);
        call->tried &= ~(1u << conn->server);
    } else {
        km_pool_back_off(call->pool, conn->server);
    }

    km_conn_free(conn);
    call->has_reconnected = true;
    if (is_sent && (call->is_change || !call->is_retryable))
        call->may_have_executed = true;
    return is_sent && !call->is_retryable ? KM_ATTEMPT_FAILED : KM_ATTEMPT_RETRY;
}

/* Waits for the reply until `until`, then closes `conn` or returns it to the pool. If nothing
 * has arrived by the earlier time `late_at`, it sets `*ret_is_late` and the caller keeps `conn`. */
static enum km_attempt_result receive_reply(struct km_outgoing_request *call, struct km_conn *conn,
                                            int64_t late_at, int64_t until, Kmw__Reply **ret,
                                            bool *ret_is_late)
{
    const uint8_t *part = NULL;
    size_t len = 0;
    bool has_more = false;
    Kmw__Reply *reply = NULL;
    enum km_err err = receive_part(conn, earlier(late_at, until), &part, &len, &has_more);

    *ret_is_late = err == KM_ERR_TIMEOUT && late_at < until;
    if (*ret_is_late)
        return KM_ATTEMPT_RETRY;
    if (err == KM_OK)
        err = receive_whole_reply(call, conn, until, part, len, has_more, &reply);
    km_channel_wipe(conn->channel);
    if (err != KM_OK)
        return fail_connection(call, conn, err, true /* is_sent */);

    const struct km_identity *peer = km_channel_peer(conn->channel);
    unsigned server = conn->server;
    call->slow_ms = reply->slow_ms;
    call->rtt_ms = conn->rtt_us / 1000;
    call->server = server;
    memcpy(&call->server_key, peer->tls_key, sizeof(call->server_key));
    strcpy(call->server_name, peer->name);
    call->concurrency = reply->concurrency * (1 + conn->rtt_us / BATCH_US);
    if (is_long(call))
        km_sp_limit_ack_wait(&conn->sp, true);
    km_pool_put(call->pool, conn);

    enum km_attempt_result outcome = handle_verdict(call, server, reply);
    if (outcome == KM_ATTEMPT_ANSWERED)
        *ret = reply;
    return outcome;
}

/* --- hedging --- */

/* Returns a connection to a server other than that of `first`. Untried servers are preferred,
 * but one that has failed may have recovered, for example after an election. Returns NULL if
 * there is none yet or if `first` becomes readable. */
static struct km_conn *hedge_connection(struct km_outgoing_request *call,
                                        const struct km_conn *first)
{
    unsigned order[KM_SERVERS_MAX];
    uint32_t excluded = call->excluded | 1u << first->server;
    size_t n = km_pool_order(call->pool, call->needs_hsm, call->without_key, excluded | call->tried,
                             order);

    n += km_pool_order(call->pool, call->needs_hsm, call->without_key, excluded | ~call->tried,
                       order + n);
    return km_connector_connect(&call->connector, order, n, &first->sp);
}

/* Sends the request to another server and returns that connection, or NULL. */
static struct km_conn *send_hedge(struct km_outgoing_request *call, const struct km_conn *first,
                                  int64_t until, enum km_attempt_result *ret)
{
    struct km_conn *conn = hedge_connection(call, first);
    bool is_sent;

    if (!conn)
        return NULL;
    if (!km_sp_is_idle(&first->sp)) { /* the first server replied meanwhile */
        km_pool_put(call->pool, conn);
        return NULL;
    }

    call->tried |= 1u << conn->server;
    call->hedge_due_ms = km_now_ms() + conn->rtt_us / 1000;
    km_log(KM_LOG_DEBUG, "reply is late; hedging with a second server");

    enum km_err err = send_request(call, conn, until, &is_sent);
    if (err == KM_OK)
        return conn;

    *ret = fail_connection(call, conn, err, is_sent);
    return NULL;
}

/* Sends the request to a second server because `first` is late, and waits for either to answer. */
static enum km_attempt_result hedge(struct km_outgoing_request *call, struct km_conn *first,
                                    int64_t until, Kmw__Reply **ret)
{
    enum km_attempt_result outcome = KM_ATTEMPT_RETRY;
    struct km_conn *conns[2] = {first, NULL};
    bool is_late;

    conns[1] = send_hedge(call, first, until, &outcome);
    while (outcome == KM_ATTEMPT_RETRY && conns[0] && km_now_ms() < until) {
        int64_t next = earlier(km_now_ms() + NEXT_HEDGE_MS, until);

        if (!conns[1] && km_connector_wait(&call->connector, next, &conns[0]->sp)) {
            conns[1] = send_hedge(call, conns[0], until, &outcome);
            continue;
        }

        int i = km_sp_wait_readable(&conns[0]->sp, conns[1] ? &conns[1]->sp : NULL, until);
        if (i < 0)
            break;

        /* The beginning of one reply must not keep the other from being read. */
        outcome = receive_reply(call, conns[i], km_now_ms() + 1, until, ret, &is_late);
        if (is_late)
            continue;

        /* That connection is finished. The one that remains is conns[0] from now on. */
        if (i == 0) {
            conns[0] = conns[1];
            first = NULL;
        }
        conns[1] = NULL;
    }

    for (int i = 0; i < 2; i++) {
        if (!conns[i])
            continue;

        if (outcome == KM_ATTEMPT_ANSWERED)
            km_pool_put_pending(call->pool, conns[i], conns[i] == first /* is_late */);
        else if (fail_connection(call, conns[i], KM_ERR_TIMEOUT, true /* is_sent */) ==
                 KM_ATTEMPT_FAILED)
            outcome = KM_ATTEMPT_FAILED;
    }

    return outcome;
}

/* --- slow requests: instead of hedging, the client asks the server for their progress --- */

static bool has_class(const Kmw__Template *template, CK_OBJECT_CLASS class)
{
    return template && km_attr_ulong(template->attrs, template->n_attrs, CKA_CLASS,
                                     CK_UNAVAILABLE_INFORMATION) == class;
}

/* The client chooses the numbers of an RSA unwrapping key, and of a private key that has to be
 * checked. A template without a class may get one from CKA_UNWRAP_TEMPLATE. */
static bool unwrap_may_be_slow(const Kmw__KeyUnwrap *unwrap)
{
    const struct km_mech *mech = unwrap->mechanism ? km_mech(unwrap->mechanism->type) : NULL;

    return (mech && mech->key_type == CKK_RSA) || !has_class(unwrap->template_, CKO_SECRET_KEY);
}

bool km_request_may_be_slow(const Kmw__Request *request)
{
    switch (request->op_case) {
    case KMW__REQUEST__OP_KEY_GENERATE:
    case KMW__REQUEST__OP_KEY_PAIR_GENERATE:
    case KMW__REQUEST__OP_KEY_ROTATE:
        return true;
    case KMW__REQUEST__OP_KEY_UNWRAP:
        return unwrap_may_be_slow(request->key_unwrap);
    case KMW__REQUEST__OP_OBJECT_CREATE:
        return has_class(request->object_create->template_, CKO_PRIVATE_KEY);
    default:
        return false;
    }
}

static enum km_err send_poll(const struct km_outgoing_request *call, struct km_conn *conn,
                             int64_t until)
{
    Kmw__Progress progress = KMW__PROGRESS__INIT;
    Kmw__Request request = km_request_of(&progress.base);
    uint8_t bytes[POLL_LEN_MAX];

    progress.id = call->progress_id;
    request.version = KM_WIRE_VERSION;
    return send_part(conn, bytes, kmw__request__pack(&request, bytes), false /* has_more */, until);
}

/* Returns another connection to the server of `waiting`, or NULL. Returns early if the reply on
 * `waiting` arrives. */
static struct km_conn *poll_connection(struct km_pool *pool, const struct km_conn *waiting,
                                       int64_t until)
{
    struct km_failures ignored = {0};
    struct km_connector connector = {.pool = pool, .failures = &ignored, .deadline = &until};
    struct km_conn *conn;

    do {
        conn = km_connector_connect(&connector, &waiting->server, 1, &waiting->sp);
    } while (!conn && km_now_ms() < until && connector.failed == 0 &&
             km_connector_wait(&connector, until, &waiting->sp));

    km_connector_fini(&connector, false /* has_timed_out */);
    return conn;
}

enum progress { UNKNOWN, RUNNING, STUCK };

/* Asks, on another connection, whether the request on `waiting` is running. Returns early if its
 * reply arrives. */
static enum progress poll_progress(const struct km_outgoing_request *call,
                                   const struct km_conn *waiting, int64_t until)
{
    struct km_conn *conn = poll_connection(call->pool, waiting, until);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    const uint8_t *part;
    size_t len;
    bool has_more;

    if (!conn)
        return UNKNOWN;

    /* If this connection is dead, there must be time left to poll on a new one. */
    until = earlier(until, km_now_ms() + call->attempt_ms / 3 + conn->rtt_us / 1000);
    if (send_poll(call, conn, until) != KM_OK ||
        km_sp_wait_readable(&conn->sp, &waiting->sp, until) != 0 ||
        receive_part(conn, until, &part, &len, &has_more) != KM_OK || has_more ||
        unpack(part, len, &reply) != KM_OK) {
        if (km_sp_is_idle(&waiting->sp))
            km_pool_clear(call->pool, (int)conn->server);
        km_conn_free(conn);
        return UNKNOWN;
    }

    km_pool_put(call->pool, conn);
    if (!reply->is_in_progress)
        return UNKNOWN;
    return reply->slow_ms >= STUCK_MS ? STUCK : RUNNING;
}

/* Waits for the reply until the server has reported no progress for the length of an attempt. */
static enum km_attempt_result await_slow_reply(struct km_outgoing_request *call,
                                               struct km_conn *conn, int64_t until,
                                               Kmw__Reply **ret)
{
    /* Only the first slow attempt extends the call, so that a request that fails slowly everywhere
     * ends. One attempt that ends without a reply is not counted. */
    bool extends_call = !call->has_progressed;
    unsigned server = conn->server;
    bool is_late;

    for (;;) {
        int64_t next_poll = km_now_ms() + earlier(POLL_MS, call->attempt_ms / 3);

        if (km_sp_wait_readable(&conn->sp, NULL, earlier(next_poll, until)) == 0 ||
            km_now_ms() >= until)
            break;
        if (km_now_ms() > call->progress_end)
            continue;

        enum progress progress = poll_progress(call, conn, until);
        if (progress == UNKNOWN)
            continue;

        /* Only once, because the other servers may be no better. */
        if (progress == STUCK && call->may_hedge && !call->has_left_stuck_server) {
            call->has_left_stuck_server = true;
            until = km_now_ms();
            break;
        }

        /* The request has arrived, and one lost keepalive probe must not abandon it. */
        km_sp_limit_ack_wait(&conn->sp, false);
        call->has_progressed = true;
        until = km_now_ms() + call->attempt_ms;
        if (extends_call && call->deadline < until + call->attempt_ms)
            call->deadline = until + call->attempt_ms;
    }

    if (call->has_progressed)
        km_sp_limit_ack_wait(&conn->sp, true);

    enum km_attempt_result outcome = receive_reply(call, conn, until, until, ret, &is_late);
    if (call->has_progressed && !call->has_lost_slow_attempt && !(call->replied & (1u << server))) {
        call->has_lost_slow_attempt = true;
        call->has_progressed = !extends_call;
    }

    return outcome;
}

static unsigned hedging_delay_ms(const struct km_outgoing_request *call)
{
    enum km_hedging_class class = call->is_read ? KM_HEDGING_READ : KM_HEDGING_LOCAL;

    return km_hedging_delay_ms(call->hedging, call->kind,
                               call->is_change ? KM_HEDGING_CHANGE : class);
}

/* Tells the pool about the answer to a request that was sent at `started_ms`. */
static void note_speed(const struct km_outgoing_request *call, int64_t started_ms, bool is_timely)
{
    /* The round trip was measured when connecting, and may have become shorter. */
    unsigned rtt_ms = (unsigned)earlier(call->rtt_ms, km_now_ms() - started_ms);

    km_pool_note_speed(call->pool, call->server, is_timely, rtt_ms, call->slow_ms);
}

/* Waits for the reply until `until`, and hedges the request if it is late. */
static enum km_attempt_result await_reply(struct km_outgoing_request *call, struct km_conn *conn,
                                          int64_t started_ms, int64_t until, Kmw__Reply **ret)
{
    unsigned server = conn->server;
    unsigned rtt_ms = conn->rtt_us / 1000;
    int64_t earliest_reply_ms = started_ms + rtt_ms;
    bool may_hedge = call->may_hedge && !call->is_on_spare;
    int64_t late_at = until;
    bool is_late;

    if (may_hedge)
        late_at = started_ms + km_pool_acceptable_rtt_ms(call->pool, server, rtt_ms) +
                  hedging_delay_ms(call);

    enum km_attempt_result outcome = receive_reply(call, conn, late_at, until, ret, &is_late);
    bool is_hedged = is_late && (call->is_trial || km_hedging_try_spend(call->hedging));
    bool is_timely = may_hedge && (!is_late || is_hedged);

    if (is_hedged)
        outcome = hedge(call, conn, until, ret);
    else if (is_late)
        outcome = receive_reply(call, conn, until, until, ret, &is_late);
    if (outcome != KM_ATTEMPT_ANSWERED)
        return outcome;

    /* The wait for an overtaken server must not raise the hedging delay. */
    if (call->server != server)
        earliest_reply_ms = call->hedge_due_ms;
    else if (is_hedged)
        km_hedging_note_slow(call->hedging, call->kind, km_now_ms() - earliest_reply_ms);

    km_hedging_record(call->hedging, call->kind, km_now_ms() - earliest_reply_ms);
    km_pool_note_latency(call->pool, call->server, km_now_ms() - earliest_reply_ms);
    note_speed(call, started_ms, is_timely);
    return outcome;
}

enum km_attempt_result km_attempt_run(struct km_outgoing_request *call, struct km_conn *conn,
                                      Kmw__Reply **ret)
{
    bool is_key_operation = !call->is_read && !call->is_change && !call->is_optional;

    /* After a server's loss, the one behind the spare connection is slow for a while. If all its
     * new clients tried a third server, each would add a handshake, which costs more than failing
     * over does. So this call is not hedged, and the next ones are hedged late. */
    call->is_on_spare = is_key_operation && call->has_reconnected && conn->idle_since_ms != 0;
    call->stays = false;
    if (call->is_on_spare)
        km_hedging_note_slow(call->hedging, call->kind, TAKEOVER_MS);

    /* An early request left a round trip ago, and the server must not seem that much nearer. */
    int64_t started_ms = km_now_ms() - (conn->has_early_request ? conn->rtt_us / 1000 : 0);
    int64_t until = earlier(started_ms + call->attempt_ms, call->deadline);
    bool is_sent;

    call->tried |= 1u << conn->server;
    if (!call->is_retryable && !km_sp_is_idle(&conn->sp))
        return fail_connection(call, conn, KM_ERR_NET, false /* is_sent */);

    enum km_err err = send_request(call, conn, until, &is_sent);
    if (err != KM_OK)
        return fail_connection(call, conn, err, is_sent);

    until = after_progress(call, until);
    if (call->progress_id == 0)
        return await_reply(call, conn, started_ms, until, ret);

    enum km_attempt_result outcome = await_slow_reply(call, conn, until, ret);
    if (outcome == KM_ATTEMPT_ANSWERED) {
        note_speed(call, started_ms, false /* is_timely */);
        if (km_now_ms() - started_ms >= call->rtt_ms + KM_SLOW_MS)
            km_pool_note_doubt(call->pool, call->server);
    }

    return outcome;
}
