/* SPDX-License-Identifier: Apache-2.0
 *
 * Outbound connections: one for each other member, reopened for as long as it is a member.
 * Queued messages are sent as a length-prefixed stream, one frame at a time. A queue is limited
 * in bytes and is discarded when its connection ends. Everything here runs on the event loop
 * thread.
 */
#include "server/net/peers_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/wire/sp.h"
#include "server/net/dialer.h"
#include "server/util/bytes.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* A connection is dead if a ping is not answered in time. The longer timeout applies if the ping is
 * behind more than LOADED_BYTES of data and the peer is still sending on its own connection. */
#define PING_TIMEOUT_MS 1500
#define PING_TIMEOUT_LOADED_MS 10000
#define LOADED_BYTES (128 * 1024)

#define REPORT_MS 700 /* an attempt to connect that takes longer is reported */
#define CONNECT_MS                                                                \
    1700 /* after this a new attempt starts, since TCP's retransmissions back off \
          */

/* The delay between attempts doubles up to a maximum, which is higher after a refusal. */
#define RETRY_MIN_MS 20u
#define RETRY_MAX_MS 200u
#define RETRY_REFUSED_MAX_MS 1000u

/* A connection is replaced before the other server would close it for its age. */
#define AGE_MAX_MS ((KM_CHANNEL_AGE_MAX_S - 300) * 1000LL)

struct queued_message {
    struct queued_message *next;
    size_t len;  /* including the length prefix */
    size_t sent; /* bytes */
    uint8_t data[];
};

/* A host name lookup. It cannot be canceled, so it may outlive its peer. */
struct lookup {
    uv_getaddrinfo_t request;
    struct outbound *peer; /* NULL if the peer has been removed */
};

struct outbound {
    struct outbound *next;
    struct peers *owner;
    uint64_t id;
    char name[KM_NAME_MAX + 1];
    char address[256];

    uv_timer_t retry_timer;
    struct lookup *lookup;    /* NULL if none is in progress */
    struct km_dialer *dialer; /* NULL between attempts */
    unsigned refs;            /* one for the timer, one for the dialer */
    bool is_removed;
    unsigned address_index; /* which of the host name's addresses to try */
    unsigned retry_ms;
    char last_reason[KM_LINK_REASON_MAX];

    /* The states follow in this order. A failure in any of them leads back to CONNECTING. */
    enum {
        CONNECTING,
        HANDSHAKING,
        AWAITING_HELLO,
        UP, /* each server has accepted the other's hello */
    } state;

    struct km_channel *channel;
    bool wants_ping;
    size_t unconfirmed_bytes; /* sent since the last reply */
    int64_t attempt_started_ms;
    int64_t up_since_ms;

    /* When the unanswered request was made, or 0. Measuring from the last reply instead would blame
     * the peer for a stall of this event loop. */
    int64_t waiting_since_ms;

    struct queued_message *head;
    struct queued_message **tail;
    size_t queued; /* bytes */
};

/* Also reported while a lookup is slow, since it can take half a minute to fail. */
static const char lookup_failed[] =
    "cannot resolve the host name; check the address and the name service";

static void dial(uv_timer_t *retry_timer);

static void unref(struct outbound *peer)
{
    if (--peer->refs > 0)
        return;
    km_peers_unref(peer->owner);
    free(peer);
}

/* Logs and reports `reason`, unless it repeats the previous one. */
static void report_error(struct outbound *peer, const char *reason)
{
    if (!strcmp(reason, peer->last_reason))
        return;

    snprintf(peer->last_reason, sizeof(peer->last_reason), "%s", reason);
    km_log(KM_LOG_WARN, "peer %s at %s: %s", peer->name, peer->address, reason);
    km_peers_notify_error(peer->owner, peer->id, reason);
}

/* --- the send queue */

static void drop_queue(struct outbound *peer)
{
    while (peer->head) {
        struct queued_message *message = peer->head;

        peer->head = message->next;
        free(message);
    }

    peer->tail = &peer->head;
    peer->queued = 0;
}

/* Queues a message with its length prefix. Errors: KM_ERR_NOMEM, KM_ERR_FULL. */
static enum km_err enqueue(struct outbound *peer, const uint8_t *data, size_t len)
{
    struct queued_message *message;

    if (peer->queued && peer->queued + len > KM_LINK_QUEUE_MAX)
        return KM_ERR_FULL;

    message = malloc(sizeof(*message) + LENGTH_PREFIX_LEN + len);
    if (!message)
        return KM_ERR_NOMEM;

    *message = (struct queued_message){.len = LENGTH_PREFIX_LEN + len};
    struct km_writer w = {message->data, 0};
    km_put_uint(&w, len, LENGTH_PREFIX_LEN);
    km_put(&w, data, len);
    *peer->tail = message;
    peer->tail = &message->next;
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
        if (message->sent < message->len)
            break;

        peer->head = message->next;
        if (!peer->head)
            peer->tail = &peer->head;
        peer->queued -= message->len;
        free(message);
    }

    return len;
}

/* --- disconnecting */

static void mark_down(struct outbound *peer)
{
    bool was_up = peer->state == UP;

    peer->state = CONNECTING;
    if (was_up) {
        km_log(KM_LOG_INFO, "peer %s at %s: connection lost", peer->name, peer->address);
        km_peers_notify_state(peer->owner, peer->id, false /* is_up */);
    }
}
static void on_disconnected(void *arg)
{
    struct outbound *peer = arg;
    unsigned retry_max_ms = peer->state == CONNECTING ? RETRY_MAX_MS : RETRY_REFUSED_MAX_MS;

    if (peer->state == AWAITING_HELLO && peer->waiting_since_ms)
        report_error(peer, "no reply to the hello; see the log of that server");
    if (peer->state != UP)
        peer->address_index++;
    peer->retry_ms = MIN(MAX(2 * peer->retry_ms, RETRY_MIN_MS), retry_max_ms);

    peer->dialer = NULL;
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
static bool send_next(struct outbound *peer)
{
    static uint8_t plain[KM_PART_MAX];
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
    uint8_t hello[KM_HELLO_LEN];

    drop_queue(peer);
    return km_hello_encode(&peer->owner->hello, peer->owner->member_key, peer->channel, hello) &&
           enqueue(peer, hello, sizeof(hello)) == KM_OK && send_next(peer);
}

/* --- replies. These functions return false if the connection must be closed. */

/* Checks the hello in a reply. Replies to pings contain one too, because a server may learn its
 * history after it has connected. */
static bool check_hello(struct outbound *peer, const uint8_t *data, size_t len)
{
    struct km_hello hello;
    char reason[KM_LINK_REASON_MAX];

    if (!km_hello_decode(data, len, peer->channel, &hello)) {
        report_error(peer, "its hello has an unknown format or a bad signature");
        return false;
    }

    if (peer->state == AWAITING_HELLO)
        km_peers_notify_mismatch(peer->owner, peer->id, "", false /* is_excluded */);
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
    bool is_done = false;
    bool has_more;

    if (peer->state == CONNECTING)
        return false;

    peer->waiting_since_ms = 0;
    peer->unconfirmed_bytes = 0;
    if (peer->state != HANDSHAKING) { /* a reply to a ping or to the hello */
        if (km_channel_open(peer->channel, in, in_len, &frame, &len, &has_more) != KM_OK ||
            !check_hello(peer, frame, len))
            return false;
        if (peer->state == UP)
            return true;

        peer->state = UP;
        peer->retry_ms = 0;
        peer->last_reason[0] = '\0';
        km_log(KM_LOG_INFO, "peer %s at %s: connected", peer->name, peer->address);
        km_peers_notify_state(peer->owner, peer->id, true /* is_up */);
        return true;
    }

    if (km_channel_handshake(peer->channel, in, in_len, &frame, &len, &is_done) != KM_OK) {
        report_error(peer, km_channel_error(peer->channel)->reason);
        return false;
    }

    peer->waiting_since_ms = km_boot_ms();
    if (!is_done)
        return km_dialer_send(peer->dialer, frame, len);

    peer->state = AWAITING_HELLO;
    peer->up_since_ms = km_boot_ms();
    return send_hello(peer);
}

/* --- connecting */

static bool on_connected(void *arg)
{
    struct outbound *peer = arg;
    const uint8_t *frame;
    size_t len;
    bool is_done;

    peer->state = HANDSHAKING;
    peer->waiting_since_ms = km_boot_ms();
    peer->unconfirmed_bytes = 0;
    peer->wants_ping = false;

    return km_channel_new(peer->owner->client_tls, peer->name, NULL, &peer->channel) == KM_OK &&
           km_channel_handshake(peer->channel, NULL, 0, &frame, &len, &is_done) == KM_OK &&
           km_dialer_send(peer->dialer, frame, len);
}

static bool on_sent(void *arg)
{
    return send_next(arg);
}

static void connect_to(struct outbound *peer, const struct sockaddr *address)
{
    static const struct km_dialer_events events = {on_connected, on_reply, on_sent,
                                                   on_disconnected};
    struct km_error error = {0};

    if (km_dialer_open(peer->owner->loop, address, KM_FRAME_MAX, &events, peer, &peer->dialer,
                       &error) != KM_OK) {
        (void)uv_timer_start(&peer->retry_timer, dial, RETRY_REFUSED_MAX_MS, 0);
        report_error(peer, error.reason);
        return;
    }

    peer->attempt_started_ms = km_boot_ms();
    peer->refs++;
}

static void retry_lookup_later(struct outbound *peer)
{
    report_error(peer, lookup_failed);
    (void)uv_timer_start(&peer->retry_timer, dial, RETRY_REFUSED_MAX_MS, 0);
}

/* `found` is NULL if the lookup failed. Its addresses are tried in turn, one per attempt. */
static void on_looked_up(uv_getaddrinfo_t *request, int status, struct addrinfo *found)
{
    struct lookup *lookup = request->data;
    struct outbound *peer = lookup->peer;
    const struct addrinfo *a = found;

    (void)status;
    free(lookup);
    if (peer) {
        peer->lookup = NULL;
        for (unsigned i = 0; i < peer->address_index && a; i++)
            a = a->ai_next;
        if (!a) {
            peer->address_index = 0;
            a = found;
        }

        if (a)
            connect_to(peer, a->ai_addr);
        else
            retry_lookup_later(peer);
    }

    uv_freeaddrinfo(found);
}

static void dial(uv_timer_t *retry_timer)
{
    struct outbound *peer = retry_timer->data;
    static const struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICSERV};
    char host[256] = "";
    const char *port = "";
    struct sockaddr_storage numeric;

    peer->attempt_started_ms = km_boot_ms();

    /* An invalid address leaves the host empty, and the lookup then fails. */
    (void)km_address_split(peer->address, host, sizeof(host), &port);
    if (uv_ip4_addr(host, atoi(port), (struct sockaddr_in *)&numeric) == 0 ||
        uv_ip6_addr(host, atoi(port), (struct sockaddr_in6 *)&numeric) == 0) {
        connect_to(peer, (struct sockaddr *)&numeric);
        return;
    }

    struct lookup *lookup = calloc(1, sizeof(*lookup));
    peer->lookup = lookup;
    if (lookup) {
        lookup->peer = peer;
        lookup->request.data = lookup;
        if (uv_getaddrinfo(peer->owner->loop, &lookup->request, on_looked_up, host, port, &hints) ==
            0)
            return;
    }

    free(lookup);
    peer->lookup = NULL;
    retry_lookup_later(peer);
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
    if (peer->lookup)
        peer->lookup->peer = NULL;
    disconnect(peer);
    uv_close((uv_handle_t *)&peer->retry_timer, on_timer_closed);
}

static struct outbound *peer_new(struct peers *peers, const struct km_link_member *member)
{
    struct outbound *peer = calloc(1, sizeof(*peer));
    if (!peer) {
        km_log(KM_LOG_ERROR, "peer %s at %s: out of memory", member->name, member->address);
        return NULL;
    }

    peer->owner = peers;
    peer->id = member->id;
    peer->tail = &peer->head;
    snprintf(peer->name, sizeof(peer->name), "%s", member->name);
    snprintf(peer->address, sizeof(peer->address), "%s", member->address);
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
            strcmp(members[i].address, peer->address) == 0)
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
        if (peer) {
            peer->next = peers->outbound;
            peers->outbound = peer;
        }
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
static void tick(struct outbound *peer, int64_t now)
{
    if (peer->state == CONNECTING) {
        int64_t elapsed_ms = now - peer->attempt_started_ms;

        if (elapsed_ms > CONNECT_MS)
            disconnect(peer);
        if (elapsed_ms > REPORT_MS && peer->lookup)
            report_error(peer, lookup_failed);
        else if (elapsed_ms > REPORT_MS && peer->dialer)
            report_error(peer, "cannot connect; check that keymootd is running at this address");
        return;
    }

    bool is_up = peer->state == UP;
    bool is_dead =
        peer->waiting_since_ms && now > peer->waiting_since_ms + reply_timeout_ms(peer, now);
    bool is_old = is_up && now - peer->up_since_ms > AGE_MAX_MS;

    if (is_up && !peer->waiting_since_ms) {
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
