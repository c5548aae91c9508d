/* SPDX-License-Identifier: Apache-2.0
 *
 * Outbound connections: one for each other member, reopened for as long as it is a member.
 * Queued messages are sent as a length-prefixed stream, one frame at a time. A queue is limited
 * in bytes and is discarded when its connection ends. Everything here runs on the event loop
 * thread, except the TLS handshake: anybody might answer at a member's address.
 *
 * A member has one or two routes: the address in this server's configuration, if that differs, and
 * the advertised one. Each attempt to connect takes the next socket address of these routes. After
 * a connection is lost, the address that worked is tried first.
 */
#include "server/net/peers_private.h"

#include "common/util/bytes.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "server/net/dialer.h"
#include "server/net/lookup.h"
#include "server/util/thread.h"

#include <openssl/crypto.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <utlist.h>

#define PING_TICKS 4 /* between two pings: one second */

/* A connection is dead if a ping is not answered in time. The longer timeout applies if the ping is
 * behind more than LOADED_BYTES of data and the peer is still sending on its own connection. */
#define PING_TIMEOUT_MS 1500
#define PING_TIMEOUT_LOADED_MS 10000
#define LOADED_BYTES (128 * 1024)

#define REPORT_MS 700 /* an attempt to connect that takes longer is reported */

/* After this long a new attempt starts, since TCP's retransmissions back off. */
#define CONNECT_MS 1700

/* The delay between attempts doubles up to a maximum, which is higher after a refusal. */
#define RETRY_MIN_MS 20u
#define RETRY_MAX_MS 200u
#define RETRY_REFUSED_MAX_MS 1000u

/* A connection is replaced five minutes before the other server would close it for its age. */
#define AGE_MAX_MS ((KM_CHANNEL_AGE_MAX_S - 300) * 1000LL)

struct queued_message {
    struct queued_message *prev;
    struct queued_message *next;
    size_t len;  /* including the length prefix */
    size_t sent; /* bytes */
    uint8_t data[];
};

struct route {
    char address[256];
    struct km_lookup *lookup;
    char last_reason[KM_LINK_REASON_MAX];
};

/* One call of km_channel_handshake, on a thread of libuv's pool. */
struct handshake_step {
    uv_work_t work; /* first; its data is the struct outbound */
    enum km_err err;
    const uint8_t *out;
    size_t out_len;
    bool is_done;
    bool is_first;
    size_t in_len;
    uint8_t in[];
};

struct outbound {
    struct outbound *next;
    struct peers *owner;
    uint64_t id;
    char name[KM_NAME_MAX + 1];

    struct route routes[2]; /* the advertised address is the last */
    unsigned n_routes;
    struct route *route;    /* the one in use */
    unsigned address_index; /* which of its socket addresses is in use */

    uv_timer_t retry_timer;
    struct km_dialer *dialer; /* NULL between attempts */
    unsigned refs;            /* one for the timer, one for the dialer */
    bool is_removed;
    unsigned retry_ms;

    /* The states follow in this order. A failure in any of them leads back to CONNECTING. */
    enum {
        CONNECTING,
        HANDSHAKING,
        AWAITING_HELLO,
        UP, /* each server has accepted the other's hello */
    } state;

    struct km_channel *channel;
    bool is_in_step;             /* the channel belongs to a handshake_step */
    uint8_t reply[KM_HELLO_LEN]; /* while UP: the last hello that was verified on this channel */
    struct km_hello hello;       /* the same, decoded */
    unsigned n_ticks;            /* since the last ping */
    bool wants_ping;
    size_t unconfirmed_bytes; /* sent since the last reply */
    int64_t attempt_started_ms;
    int64_t up_since_ms;

    /* When the unanswered request was made, or 0. Measuring from the last reply instead would blame
     * the peer for a stall of this event loop. */
    int64_t waiting_since_ms;

    struct queued_message *head;
    size_t queued; /* bytes */
};

static void dial(uv_timer_t *retry_timer);

static void peer_free(struct outbound *peer)
{
    for (unsigned i = 0; peer && i < peer->n_routes; i++)
        km_lookup_free(peer->routes[i].lookup);
    free(peer);
}

static void unref(struct outbound *peer)
{
    if (--peer->refs > 0)
        return;
    km_peers_unref(peer->owner);
    peer_free(peer);
}

/* Logs and reports `reason`, unless it repeats the previous one of the current route. */
static void report_error(struct outbound *peer, const char *reason)
{
    struct route *route = peer->route;

    if (!strcmp(reason, route->last_reason))
        return;

    snprintf(route->last_reason, sizeof(route->last_reason), "%s", reason);
    km_log(KM_LOG_WARN, "peer %s at %s: %s", peer->name, route->address, reason);
    km_peers_notify_error(peer->owner, peer->id, reason);
}

/* --- the send queue */

static void drop_first(struct outbound *peer)
{
    struct queued_message *message = peer->head;

    DL_DELETE(peer->head, message);
    peer->queued -= message->len;
    free(message);
}

static void drop_queue(struct outbound *peer)
{
    while (peer->head)
        drop_first(peer);
}

/* Queues a message with its length prefix. Errors: KM_ERR_NOMEM, KM_ERR_FULL. */
static enum km_err enqueue(struct outbound *peer, const uint8_t *data, size_t len)
{
    if (peer->queued && peer->queued + len > KM_LINK_QUEUE_MAX)
        return KM_ERR_FULL;

    struct queued_message *message = malloc(sizeof(*message) + LENGTH_PREFIX_LEN + len);
    if (!message)
        return KM_ERR_NOMEM;

    *message = (struct queued_message){.len = LENGTH_PREFIX_LEN + len};
    struct km_writer w = {message->data, 0};
    km_put_uint(&w, len, LENGTH_PREFIX_LEN);
    km_put(&w, data, len);
    DL_APPEND(peer->head, message);
    peer->queued += message->len;
    return KM_OK;
}

/* Moves up to `max` bytes from the queue to `ret`, and returns their number. */
static size_t dequeue(struct outbound *peer, uint8_t *ret, size_t max)
{
    size_t len = 0;

    while (peer->head && len < max) {
        struct queued_message *message = peer->head;
        size_t n = MIN(message->len - message->sent, max - len);

        memcpy(ret + len, message->data + message->sent, n);
        len += n;
        message->sent += n;
        if (message->sent == message->len)
            drop_first(peer);
    }

    return len;
}

/* --- disconnecting */

static void mark_down(struct outbound *peer)
{
    bool was_up = peer->state == UP;

    peer->state = CONNECTING;
    if (was_up) {
        km_log(KM_LOG_INFO, "peer %s at %s: connection lost", peer->name, peer->route->address);
        km_peers_notify_state(peer->owner, peer->id, false /* is_up */);
    }
}

static void on_disconnected(void *arg)
{
    struct outbound *peer = arg;
    unsigned retry_max_ms = peer->state == CONNECTING ? RETRY_MAX_MS : RETRY_REFUSED_MAX_MS;

    peer->dialer = NULL;
    if (peer->is_in_step) /* on_step_done calls this again */
        return;

    if (peer->state == AWAITING_HELLO && peer->waiting_since_ms)
        report_error(peer, "no reply to the hello; see the log of that server");
    if (peer->state != UP)
        peer->address_index++;
    peer->retry_ms = MIN(MAX(2 * peer->retry_ms, RETRY_MIN_MS), retry_max_ms);

    km_channel_free(peer->channel);
    peer->channel = NULL;
    drop_queue(peer);
    mark_down(peer);

    if (!peer->is_removed)
        (void)uv_timer_start(&peer->retry_timer, dial, peer->retry_ms, 0);
    unref(peer);
}

/* Ends the connection or the attempt to connect. on_disconnected follows. */
static void disconnect(struct outbound *peer)
{
    if (peer->dialer)
        km_dialer_close(peer->dialer);
}

/* --- sending. These functions return false if the connection must be closed. */

/* Sends a ping or the next frame of the queue, unless a frame is being sent. */
static bool send_next(void *arg)
{
    static uint8_t plain[KM_PART_MAX];
    struct outbound *peer = arg;
    const uint8_t *frame;
    size_t frame_len;
    size_t len = 0;

    if ((peer->state != UP && peer->state != AWAITING_HELLO) ||
        km_dialer_is_sending(peer->dialer) || (!peer->wants_ping && !peer->head))
        return true;

    /* A ping is a frame outside the stream, so it need not wait for the end of a long message. */
    bool is_ping = peer->wants_ping;
    peer->wants_ping = false;
    if (!is_ping)
        len = dequeue(peer, plain, sizeof(plain));

    peer->unconfirmed_bytes += len;
    return km_channel_seal(peer->channel, plain, len, is_ping /* has_more */, &frame, &frame_len) ==
               KM_OK &&
           km_dialer_send(peer->dialer, frame, frame_len);
}

/* The hello is the first message after the handshake. */
static bool send_hello(struct outbound *peer)
{
    uint8_t hello[KM_HELLO_LEN] = {0};

    drop_queue(peer);
    return km_hello_encode(&peer->owner->hello, peer->owner->member_key, peer->channel, hello) &&
           enqueue(peer, hello, sizeof(hello)) == KM_OK && send_next(peer);
}

/* --- the handshake. These functions return false if the connection must be closed. */

static void run_step(uv_work_t *work)
{
    struct handshake_step *step = (struct handshake_step *)work;
    const struct outbound *peer = work->data;

    step->err = km_channel_handshake(peer->channel, step->is_first ? NULL : step->in, step->in_len,
                                     &step->out, &step->out_len, &step->is_done);

    /* libuv's threads end only after OpenSSL's exit handler, too late to free their state. */
    OPENSSL_thread_stop();
}

static bool finish_step(struct outbound *peer, const struct handshake_step *step)
{
    if (step->err)
        report_error(peer, km_channel_error(peer->channel)->cause);
    if (step->err || !peer->dialer)
        return false;

    peer->waiting_since_ms = km_boot_ms();
    if (!step->is_done)
        return km_dialer_send(peer->dialer, step->out, step->out_len);

    peer->state = AWAITING_HELLO;
    peer->up_since_ms = km_boot_ms();
    return send_hello(peer);
}

static void on_step_done(uv_work_t *work, int status)
{
    struct outbound *peer = work->data;

    (void)status;
    peer->is_in_step = false;
    if (!peer->is_removed && !finish_step(peer, (struct handshake_step *)work))
        disconnect(peer);

    free(work);
    if (!peer->dialer)
        on_disconnected(peer);
}

/* Copies `in`, which is NULL in the first step. */
static bool start_step(struct outbound *peer, const uint8_t *in, size_t in_len)
{
    struct handshake_step *step = malloc(sizeof(*step) + in_len);
    sigset_t old;

    if (!step)
        return false;

    *step = (struct handshake_step){.work.data = peer, .is_first = !in, .in_len = in_len};
    if (in)
        memcpy(step->in, in, in_len);
    peer->is_in_step = true;

    /* The first call starts libuv's threads. Only a NULL function makes it fail. */
    km_thread_block_signals(&old);
    (void)uv_queue_work(peer->owner->loop, &step->work, run_step, on_step_done);
    km_thread_restore_signals(&old);
    return true;
}

/* --- replies. These functions return false if the connection must be closed. */

/* Checks the hello in a reply. Replies to pings contain one too, because a server may learn its
 * history after it has connected. */
static bool check_hello(struct outbound *peer, const uint8_t *data, size_t len)
{
    char reason[KM_LINK_REASON_MAX];

    /* Verifying a signature costs several times as much as the rest of a ping. */
    bool is_verified =
        peer->state == UP && len == KM_HELLO_LEN && memcmp(data, peer->reply, len) == 0;
    if (!is_verified && !km_hello_decode(data, len, peer->channel, &peer->hello)) {
        report_error(peer, "its hello has an unknown format or a bad signature");
        return false;
    }

    const struct km_hello hello = peer->hello;
    memcpy(peer->reply, data, KM_HELLO_LEN);

    if (peer->state == AWAITING_HELLO)
        km_peers_notify_mismatch(peer->owner, peer->id, "" /* withdraws the last one */,
                                 false /* is_excluded */);
    if (hello.id != peer->id) {
        snprintf(reason, sizeof(reason), WRONG_ID_FORMAT, (unsigned long long)hello.id);
        report_error(peer, reason);
        return false;
    }

    if (km_peers_check_superseded(peer->owner, peer->name, &hello))
        return false;

    enum km_hello_verdict verdict = km_peers_check_hello(peer->owner, peer->name, &hello);
    if (verdict == KM_HELLO_ACCEPTED && hello.verdict == KM_HELLO_ACCEPTED)
        return true;
    if (verdict == KM_HELLO_ACCEPTED && hello.verdict == KM_HELLO_NOT_MEMBER) {
        report_error(peer, "the server does not know this one as a member; check that its "
                           "[members] section is up to date");
        return false;
    }

    if (verdict == KM_HELLO_ACCEPTED)
        snprintf(reason, sizeof(reason), "connection refused by that server: %s",
                 km_hello_reason(hello.verdict));
    else
        snprintf(reason, sizeof(reason), "refused: %s", km_hello_reason(verdict));

    report_error(peer, reason);

    bool is_excluded = verdict == KM_HELLO_OTHER_ORIGIN || verdict == KM_HELLO_OTHER_HISTORY ||
                       hello.verdict == KM_HELLO_OTHER_KEY;
    km_peers_notify_mismatch(peer->owner, peer->id, reason, is_excluded);
    return false;
}

static bool on_reply(void *arg, const uint8_t *in, size_t in_len)
{
    struct outbound *peer = arg;
    const uint8_t *frame;
    size_t len;
    bool has_more;

    if (peer->state == CONNECTING || peer->is_in_step)
        return false;
    if (peer->state == HANDSHAKING)
        return start_step(peer, in, in_len);

    /* This is a reply to a ping or to the hello. */
    peer->waiting_since_ms = 0;
    peer->unconfirmed_bytes = 0;
    if (km_channel_open(peer->channel, in, in_len, &frame, &len, &has_more) != KM_OK ||
        !check_hello(peer, frame, len))
        return false;
    if (peer->state == UP)
        return true;

    peer->state = UP;
    peer->retry_ms = 0;
    for (unsigned i = 0; i < peer->n_routes; i++)
        peer->routes[i].last_reason[0] = '\0';

    km_log(KM_LOG_INFO, "peer %s at %s: connected", peer->name, peer->route->address);
    km_peers_notify_state(peer->owner, peer->id, true /* is_up */);
    return true;
}

/* --- connecting */

static bool on_connected(void *arg)
{
    struct outbound *peer = arg;

    peer->state = HANDSHAKING;
    peer->waiting_since_ms = km_boot_ms();
    peer->unconfirmed_bytes = 0;
    peer->wants_ping = false;

    return km_channel_new(peer->owner->client_tls, peer->name, NULL, &peer->channel) == KM_OK &&
           start_step(peer, NULL, 0);
}

static void connect_to(struct outbound *peer, const struct sockaddr *address)
{
    static const struct km_dialer_events events = {on_connected, on_reply, send_next,
                                                   on_disconnected};
    struct km_error error = {0};

    if (km_dialer_open(peer->owner->loop, address, KM_FRAME_MAX, &events, peer, &peer->dialer,
                       &error) != KM_OK) {
        (void)uv_timer_start(&peer->retry_timer, dial, RETRY_REFUSED_MAX_MS, 0);
        report_error(peer, KM_ERROR_TEXT(&error));
        return;
    }

    peer->attempt_started_ms = km_boot_ms();
    peer->refs++;
}

static void dial(uv_timer_t *retry_timer)
{
    struct outbound *peer = retry_timer->data;
    struct sockaddr_storage address;

    /* The first route may come up twice, if only its later addresses have been tried. */
    for (unsigned i = 0; i <= peer->n_routes; i++) {
        struct km_lookup *lookup = peer->route->lookup;

        km_lookup_refresh(lookup);
        if (km_lookup_is_pending(lookup, REPORT_MS)) {
            (void)uv_timer_start(retry_timer, dial, RETRY_MIN_MS, 0);
            return;
        }

        if (km_lookup_get(lookup, peer->address_index, &address)) {
            km_inbound_prefer(peer->owner, peer->id, SOURCE_DIALED,
                              km_remote_source_of((struct sockaddr *)&address));
            connect_to(peer, (struct sockaddr *)&address);
            return;
        }

        if (peer->address_index == 0)
            report_error(peer,
                         "cannot resolve the host name; check the address and the name service");

        peer->address_index = 0;
        if (++peer->route == peer->routes + peer->n_routes)
            peer->route = peer->routes;
    }

    (void)uv_timer_start(retry_timer, dial, RETRY_MAX_MS, 0);
}

/* --- members */

static void on_timer_closed(uv_handle_t *timer)
{
    /* The dialer takes longer to close. By then a new connection to the same id may be up. */
    mark_down(timer->data);
    unref(timer->data);
}

static void remove_peer(struct outbound *peer)
{
    peer->is_removed = true;
    disconnect(peer);
    uv_close((uv_handle_t *)&peer->retry_timer, on_timer_closed);
}

/* Returns false if memory is short. */
static bool add_route(struct outbound *peer, const char *address)
{
    struct route *route = &peer->routes[peer->n_routes++];

    snprintf(route->address, sizeof(route->address), "%s", address);
    route->lookup = km_lookup_new(address);
    return route->lookup != NULL;
}

static bool add_routes(struct outbound *peer, const struct km_link_member *member)
{
    const char *configured = member->configured_address;

    if (configured && strcmp(configured, member->address) != 0 && !add_route(peer, configured))
        return false;

    peer->route = peer->routes;
    return add_route(peer, member->address);
}

static struct outbound *peer_new(struct peers *peers, const struct km_link_member *member)
{
    struct outbound *peer = calloc(1, sizeof(*peer));
    if (!peer || !add_routes(peer, member)) {
        km_log(KM_LOG_ERROR, "peer %s at %s: out of memory", member->name, member->address);
        peer_free(peer);
        return NULL;
    }

    peer->owner = peers;
    peer->id = member->id;
    snprintf(peer->name, sizeof(peer->name), "%s", member->name);
    (void)uv_timer_init(peers->loop, &peer->retry_timer);
    peer->retry_timer.data = peer;
    peer->refs = 1;
    peers->refs++;

    /* Connect from the timer, so that no event is reported inside the caller's call. */
    (void)uv_timer_start(&peer->retry_timer, dial, 0, 0);
    return peer;
}

static struct outbound *find_peer(const struct peers *peers, uint64_t id)
{
    struct outbound *peer = peers->outbound;

    while (peer && peer->id != id)
        peer = peer->next;
    return peer;
}

static bool is_listed(const struct outbound *peer, const struct km_link_member *members, size_t n)
{
    for (size_t i = 0; i < n; i++)
        if (members[i].id == peer->id && strcmp(members[i].name, peer->name) == 0 &&
            strcmp(members[i].address, peer->routes[peer->n_routes - 1].address) == 0)
            return true;

    return false;
}

void km_outbound_set_members(struct peers *peers, const struct km_link_member *members, size_t n)
{
    for (struct outbound **at = &peers->outbound; *at;) {
        struct outbound *peer = *at;

        if (is_listed(peer, members, n)) {
            at = &peer->next;
        } else {
            *at = peer->next;
            remove_peer(peer);
        }
    }

    for (size_t i = 0; i < n; i++) {
        if (members[i].id == peers->self || find_peer(peers, members[i].id))
            continue;

        struct outbound *peer = peer_new(peers, &members[i]);
        if (peer)
            LL_PREPEND(peers->outbound, peer);
    }
}

void km_outbound_send(struct peers *peers, uint64_t id, const uint8_t *data, size_t len)
{
    struct outbound *peer = find_peer(peers, id);
    if (peer && peer->state == UP && enqueue(peer, data, len) == KM_OK && !send_next(peer))
        disconnect(peer);
}

void km_outbound_reconnect(struct peers *peers)
{
    for (struct outbound *peer = peers->outbound; peer; peer = peer->next)
        disconnect(peer);
}

static unsigned reply_timeout_ms(struct outbound *peer, int64_t now)
{
    if (peer->state != UP)
        return HANDSHAKE_MS;

    bool is_loaded = (peer->queued > 0 || peer->unconfirmed_bytes > LOADED_BYTES) &&
                     now < km_inbound_last_received_ms(peer->owner, peer->id) + PING_TIMEOUT_MS;
    return is_loaded ? PING_TIMEOUT_LOADED_MS : PING_TIMEOUT_MS;
}

/* Ends or reports an attempt to connect that takes too long. */
static void check_attempt(struct outbound *peer, int64_t elapsed_ms)
{
    struct km_error error = {0};

    if (elapsed_ms > CONNECT_MS)
        disconnect(peer);
    if (elapsed_ms <= REPORT_MS || !peer->dialer)
        return;

    /* `keymoot cluster status` shows the reason without context, so it has the address. */
    km_error_set(&error, "cannot connect to %s", peer->route->address);
    report_error(peer, KM_ERROR_TEXT(&error));
}

static void tick(struct outbound *peer, int64_t now)
{
    if (peer->state == CONNECTING) {
        check_attempt(peer, now - peer->attempt_started_ms);
        return;
    }

    bool is_up = peer->state == UP;
    bool is_dead =
        peer->waiting_since_ms && now > peer->waiting_since_ms + reply_timeout_ms(peer, now);
    bool is_old = is_up && now - peer->up_since_ms > AGE_MAX_MS;

    if (++peer->n_ticks >= PING_TICKS && is_up && !peer->waiting_since_ms) {
        peer->n_ticks = 0;
        peer->wants_ping = true;
        peer->waiting_since_ms = now;
    }

    if (is_dead || is_old || !send_next(peer))
        disconnect(peer);
}

void km_outbound_tick(struct peers *peers)
{
    int64_t now = km_boot_ms();
    for (struct outbound *peer = peers->outbound; peer; peer = peer->next)
        tick(peer, now);
}
