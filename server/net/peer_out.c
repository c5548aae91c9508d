/* SPDX-License-Identifier: Apache-2.0
 *
 * The servers that we dial: one libuv connection for each, opened again for as long as the server
 * is a member. What is queued goes out as a stream of messages behind their lengths, one frame in
 * flight; a queue is bounded in bytes and dropped with its connection. All of this is the loop's
 * alone.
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

enum {
    SILENCE_MS = 1500,         /* no answer to pings: the connection is dead, whatever TCP thinks */
    SILENCE_LOADED_MS = 10000, /* the same with more under way than LOADED, behind which the answer
                                  waits, while the other end still sends */
    LOADED = 128 * 1024,
    REPORT_MS = 700,   /* an attempt to connect that takes longer is reported */
    CONNECT_MS = 1700, /* then a new attempt starts, because TCP's retransmissions back off */
    PAUSE_MIN_MS = 20, /* between attempts; doubles */
    PAUSE_MAX_MS = 200,
    PAUSE_REFUSED_MAX_MS = 1000, /* the same after the other end would not have us */
};

struct out {
    struct out *next;
    size_t len, at; /* length prefix included; sent so far */
    uint8_t data[];
};

/* What the name service was asked for; libuv cannot call it back. */
struct lookup {
    uv_getaddrinfo_t request;
    struct peer *peer; /* NULL: it does not wait for the answer any more */
};

struct peer {
    struct peer *next;
    struct peers *owner;
    uint64_t id;
    char name[KM_NAME_MAX + 1];
    char address[256];

    uv_timer_t pause;         /* until the next attempt */
    struct lookup *lookup;    /* NULL: none is under way */
    struct km_dialer *dialer; /* NULL between attempts */
    unsigned refs;            /* the timer and the connection, while libuv has them */
    bool is_leaving;
    unsigned turn; /* which of a name's addresses is tried next */

    /*   dial          on_connected             handshake is done        answer to our hello: both
     * ends take the other
     *   ----> DIALLING ----------> HANDSHAKING -----------------> GREETING -----------------> UP
     * for a member */
    enum { DIALLING, HANDSHAKING, GREETING, UP } state;
    struct km_channel *channel;
    bool wants_ping;
    size_t unheard; /* bytes sent since we last heard */
    int64_t dialled_ms, up_since_ms;
    int64_t asked_ms; /* since when an answer is owed; 0: none is. Not when we last heard: this loop
                         may have slept itself */
    unsigned pause_ms;
    char last_reason[KM_LINK_REASON_MAX];
    struct out *head, **tail;
    size_t queued;
};

/* Said also while the answer is awaited, which can take half a minute. */
static const char not_found[] =
    "the name in its address is not found: is it right, and does the name service answer?";

static void dial(uv_timer_t *pause);

static void unref(struct peer *peer)
{
    if (--peer->refs > 0)
        return;
    km_peers_unref(peer->owner);
    free(peer);
}

/* One line for each reason, not one for each attempt. */
static void log_trouble(struct peer *peer, const char *reason)
{
    if (!strcmp(reason, peer->last_reason))
        return;

    snprintf(peer->last_reason, sizeof(peer->last_reason), "%s", reason);
    km_log(KM_LOG_WARN, "peer %s at %s: %s", peer->name, peer->address, reason);
    km_peers_tell_trouble(peer->owner, peer->id, reason);
}

/* --- what waits to be sent */

static void drop_queue(struct peer *peer)
{
    for (struct out *o = peer->head, *next; o; o = next) {
        next = o->next;
        free(o);
    }

    peer->head = NULL;
    peer->tail = &peer->head;
    peer->queued = 0;
}

/* Queues `len` bytes behind their length. Errors: KM_ERR_NOMEM, KM_ERR_FULL. */
static enum km_err enqueue(struct peer *peer, const uint8_t *data, size_t len)
{
    struct out *o;

    if (peer->queued && peer->queued + len > KM_LINK_QUEUE_MAX)
        return KM_ERR_FULL;

    o = malloc(sizeof(*o) + LEN_LEN + len);
    if (!o)
        return KM_ERR_NOMEM;

    *o = (struct out){.len = LEN_LEN + len};
    struct km_writer w = {o->data, 0};
    km_put_uint(&w, len, LEN_LEN);
    km_put(&w, data, len);
    *peer->tail = o;
    peer->tail = &o->next;
    peer->queued += o->len;
    return KM_OK;
}

/* Moves up to `max` bytes of the queue to `ret`. */
static size_t dequeue(struct peer *peer, uint8_t *ret, size_t max)
{
    size_t len = 0;

    while (peer->head && len < max) {
        struct out *o = peer->head;
        size_t n = o->len - o->at < max - len ? o->len - o->at : max - len;
        memcpy(ret + len, o->data + o->at, n);
        len += n;
        o->at += n;
        if (o->at < o->len)
            break;

        peer->head = o->next;
        if (!peer->head)
            peer->tail = &peer->head;
        peer->queued -= o->len;
        free(o);
    }

    return len;
}

/* --- the end of a connection, and the next one */

static void on_ended(void *arg)
{
    struct peer *peer = arg;
    bool was_up = peer->state == UP;
    bool was_connected = peer->state != DIALLING;

    if (peer->state == GREETING && peer->asked_ms)
        log_trouble(peer, "it did not answer the hello; see its log");

    unsigned pause_max = was_connected ? PAUSE_REFUSED_MAX_MS : PAUSE_MAX_MS;
    peer->pause_ms = peer->pause_ms == 0 ? PAUSE_MIN_MS : peer->pause_ms * 2;
    if (peer->pause_ms > pause_max)
        peer->pause_ms = pause_max;
    if (!was_up)
        peer->turn++;

    peer->state = DIALLING;
    peer->dialer = NULL;
    km_channel_free(peer->channel);
    peer->channel = NULL;
    drop_queue(peer);
    if (was_up) {
        km_log(KM_LOG_INFO, "peer %s at %s: connection lost", peer->name, peer->address);
        km_peers_tell_state(peer->owner, peer->id, false);
    }

    if (!peer->is_leaving)
        (void)uv_timer_start(&peer->pause, dial, peer->pause_ms, 0);
    unref(peer);
}

/* Ends the connection, or the attempt at one; on_ended follows. */
static void hang_up(struct peer *peer)
{
    if (peer->dialer)
        km_dialer_close(peer->dialer);
}

/* --- sending; false: hang up */

/* Sends the next piece of the queue if there is one and nothing is under way. */
static bool pump(struct peer *peer)
{
    static uint8_t plain[KM_PART_MAX];
    const uint8_t *frame;
    size_t frame_len;
    size_t len = 0;

    if ((peer->state != UP && peer->state != GREETING) || km_dialer_is_sending(peer->dialer) ||
        (!peer->wants_ping && !peer->head))
        return true;

    bool is_ping =
        peer->wants_ping; /* not in the stream: it must not wait for a long message's end */
    peer->wants_ping = false;
    if (!is_ping)
        len = dequeue(peer, plain, sizeof(plain));

    peer->unheard += len;
    return km_channel_seal(peer->channel, plain, len, is_ping /* go on, please */, &frame,
                           &frame_len) == KM_OK &&
           km_dialer_send(peer->dialer, frame, frame_len);
}

/* The first thing on an authenticated connection: who speaks. */
static bool say_hello(struct peer *peer)
{
    uint8_t hello[KM_HELLO_LEN];

    km_hello_encode(&peer->owner->hello, hello);
    drop_queue(peer);
    return enqueue(peer, hello, sizeof(hello)) == KM_OK && pump(peer);
}

/* --- what the other end answers; false: hang up */

/* Judges the hello in an answer. Pings are answered with one too, since a server may learn its
 * history after it has connected. */
static bool take_hello(struct peer *peer, const uint8_t *data, size_t len)
{
    struct km_hello hello;
    char why[KM_LINK_REASON_MAX];

    if (!km_hello_decode(data, len, km_channel_peer(peer->channel), &hello) ||
        (peer->state == GREETING && !km_hello_verify(&hello))) {
        log_trouble(peer, "its hello has an unknown format or a bad signature");
        return false;
    }

    if (peer->state == GREETING)
        km_peers_tell_mismatch(peer->owner, peer->id, "", false /* is_excluded */);
    if (hello.id != peer->id) {
        snprintf(why, sizeof(why), WRONG_ID_FORMAT, (unsigned long long)hello.id);
        log_trouble(peer, why);
        return false;
    }

    enum km_hello_verdict verdict = km_peers_judge(peer->owner, peer->name, &hello);
    if (verdict == KM_HELLO_ACCEPTED && hello.verdict == KM_HELLO_ACCEPTED)
        return true;
    if (verdict == KM_HELLO_ACCEPTED && hello.verdict == KM_HELLO_NOT_MEMBER) {
        log_trouble(
            peer,
            "it refuses the cluster's servers: does its [members] name them as they are now?");
        return false;
    }

    if (verdict == KM_HELLO_ACCEPTED)
        snprintf(why, sizeof(why), "it refuses this server: %s", km_hello_reason(hello.verdict));
    else
        snprintf(why, sizeof(why), "refused: %s", km_hello_reason(verdict));

    log_trouble(peer, why);

    bool is_excluded = verdict == KM_HELLO_OTHER_ORIGIN || verdict == KM_HELLO_OTHER_HISTORY ||
                       hello.verdict == KM_HELLO_OTHER_KEY;
    km_peers_tell_mismatch(peer->owner, peer->id, why, is_excluded);
    return false;
}

static bool take_answer(void *arg, const uint8_t *in, size_t in_len)
{
    struct peer *peer = arg;
    const uint8_t *frame;
    size_t len;
    bool is_done = false;
    bool has_more;

    if (peer->state == DIALLING)
        return false;

    peer->asked_ms = 0;
    peer->unheard = 0;
    if (peer->state != HANDSHAKING) { /* to a ping, or to our hello */
        if (km_channel_open(peer->channel, in, in_len, &frame, &len, &has_more) != KM_OK ||
            !take_hello(peer, frame, len))
            return false;
        if (peer->state == UP)
            return true;

        peer->state = UP;
        peer->pause_ms = 0;
        peer->last_reason[0] = '\0';
        km_log(KM_LOG_INFO, "peer %s at %s: connected", peer->name, peer->address);
        km_peers_tell_state(peer->owner, peer->id, true);
        return true;
    }

    if (km_channel_handshake(peer->channel, in, in_len, &frame, &len, &is_done) != KM_OK) {
        log_trouble(peer, km_channel_reason(peer->channel));
        return false;
    }

    peer->asked_ms = km_boot_ms();
    if (!is_done)
        return km_dialer_send(peer->dialer, frame, len);

    peer->state = GREETING;
    peer->up_since_ms = km_boot_ms();
    return say_hello(peer);
}

/* --- connecting */

static bool on_connected(void *arg)
{
    struct peer *peer = arg;
    const uint8_t *frame;
    size_t len;
    bool is_done;

    peer->state = HANDSHAKING;
    peer->asked_ms = km_boot_ms();
    peer->unheard = 0;
    peer->wants_ping = false;

    return km_channel_new(peer->owner->client_tls, peer->name, NULL, &peer->channel) == KM_OK &&
           km_channel_handshake(peer->channel, NULL, 0, &frame, &len, &is_done) == KM_OK &&
           km_dialer_send(peer->dialer, frame, len);
}

static bool on_sent(void *arg)
{
    return pump(arg);
}

static void connect_to(struct peer *peer, const struct sockaddr *address)
{
    static const struct km_dialer_events events = {on_connected, take_answer, on_sent, on_ended};
    struct km_error error = {0};

    if (km_dialer_open(peer->owner->loop, address, KM_FRAME_MAX, &events, peer, &peer->dialer,
                       &error) != KM_OK) {
        (void)uv_timer_start(&peer->pause, dial, PAUSE_REFUSED_MAX_MS, 0);
        log_trouble(peer, error.reason);
        return;
    }

    peer->dialled_ms = km_boot_ms();
    peer->refs++;
}

static void not_found_this_time(struct peer *peer)
{
    log_trouble(peer, not_found);
    (void)uv_timer_start(&peer->pause, dial, PAUSE_REFUSED_MAX_MS, 0);
}

/* `found` is NULL where nothing was. */
static void on_looked_up(uv_getaddrinfo_t *request, int status, struct addrinfo *found)
{
    struct lookup *lookup = request->data;
    struct peer *peer = lookup->peer;
    const struct addrinfo *a = found;

    (void)status;
    free(lookup);
    if (peer) {
        peer->lookup = NULL;
        for (unsigned i = 0; i < peer->turn && a; i++)
            a = a->ai_next;
        if (!a) {
            peer->turn = 0;
            a = found;
        }

        if (a)
            connect_to(peer, a->ai_addr);
        else
            not_found_this_time(peer);
    }

    uv_freeaddrinfo(found);
}

static void dial(uv_timer_t *pause)
{
    struct peer *peer = pause->data;
    static const struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICSERV};
    char host[256] = "";
    const char *port = "";
    struct sockaddr_storage numeric;

    peer->dialled_ms = km_boot_ms();
    (void)km_address_split(peer->address, host, sizeof(host),
                           &port); /* what is none has no addresses */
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
    not_found_this_time(peer);
}

/* --- members */

static void on_timer_closed(uv_handle_t *timer)
{
    unref(timer->data);
}

static void leave(struct peer *peer)
{
    peer->is_leaving = true;
    if (peer->lookup)
        peer->lookup->peer = NULL;
    hang_up(peer);
    uv_close((uv_handle_t *)&peer->pause, on_timer_closed);
}

static struct peer *peer_new(struct peers *p, const struct km_link_member *m)
{
    struct peer *peer = calloc(1, sizeof(*peer));
    if (!peer) {
        km_log(KM_LOG_ERROR, "peer %s at %s: out of memory", m->name, m->address);
        return NULL;
    }

    peer->owner = p;
    peer->id = m->id;
    peer->tail = &peer->head;
    snprintf(peer->name, sizeof(peer->name), "%s", m->name);
    snprintf(peer->address, sizeof(peer->address), "%s", m->address);
    (void)uv_timer_init(p->loop, &peer->pause);
    peer->pause.data = peer;
    peer->refs = 1;
    p->refs++;
    (void)uv_timer_start(&peer->pause, dial, 0, 0); /* not from within the user's call */
    return peer;
}

void km_outbound_set_members(struct peers *p, const struct km_link_member *members, size_t n)
{
    for (struct peer **at = &p->peers; *at;) {
        struct peer *peer = *at;
        bool stays = false;
        for (size_t i = 0; i < n; i++)
            stays |= members[i].id == peer->id && !strcmp(members[i].name, peer->name) &&
                     !strcmp(members[i].address, peer->address);
        if (stays) {
            at = &peer->next;
            continue;
        }

        *at = peer->next;
        leave(peer);
    }

    for (size_t i = 0; i < n; i++) {
        struct peer *peer = p->peers;
        while (peer && peer->id != members[i].id)
            peer = peer->next;
        if (peer || members[i].id == p->self || !(peer = peer_new(p, &members[i])))
            continue;

        peer->next = p->peers;
        p->peers = peer;
    }
}

void km_outbound_send(struct peers *p, uint64_t id, const uint8_t *data, size_t len)
{
    struct peer *peer = p->peers;

    while (peer && peer->id != id)
        peer = peer->next;
    if (peer && peer->state == UP && enqueue(peer, data, len) == KM_OK && !pump(peer))
        hang_up(peer);
}

void km_outbound_reconnect(struct peers *p)
{
    for (struct peer *peer = p->peers; peer; peer = peer->next)
        hang_up(peer);
}

static void tick(struct peer *peer, int64_t now)
{
    if (peer->state == DIALLING) {
        int64_t elapsed_ms = now - peer->dialled_ms;

        if (elapsed_ms > CONNECT_MS)
            hang_up(peer);
        if (elapsed_ms > REPORT_MS && peer->lookup)
            log_trouble(peer, not_found);
        else if (elapsed_ms > REPORT_MS && peer->dialer)
            log_trouble(peer, "cannot connect; check that keymootd is running at this address");
        return;
    }

    bool is_up = peer->state == UP;
    bool is_loaded = (peer->queued > 0 || peer->unheard > LOADED) &&
                     now < km_inbound_heard_ms(peer->owner, peer->id) + SILENCE_MS;
    unsigned patience = !is_up ? HANDSHAKE_MS : is_loaded ? SILENCE_LOADED_MS : SILENCE_MS;
    bool is_dead = peer->asked_ms && now > peer->asked_ms + patience;
    bool is_old = is_up && now - peer->up_since_ms > (KM_CHANNEL_AGE_MAX_S - 300) * 1000ll;

    if (is_up && !peer->asked_ms) {
        peer->wants_ping = true;
        peer->asked_ms = now;
    }

    if (is_dead || is_old || !pump(peer))
        hang_up(peer);
}

void km_outbound_tick(struct peers *p)
{
    int64_t now = km_boot_ms();
    for (struct peer *peer = p->peers; peer; peer = peer->next)
        tick(peer, now);
}
