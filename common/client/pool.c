/* SPDX-License-Identifier: Apache-2.0
 *
 * The connection pool, and what the client knows about each server: its addresses, distance and
 * health. Any thread; the lock is never held while waiting.
 */
#include "common/client/process_state.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/revocation.h"

#include <openssl/ssl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>

#define AVOID_FIRST_MS 100
#define AVOID_DOUBLINGS_MAX 9
#define AVOID_MAX_MS 2000
#define AVOID_REPLACED_MAX_MS 30000 /* for a configured address while the announced one works */

/* How long each name server has to reply. */
#define LOOKUP_TIMEOUT_S 1
#define URGENT_LOOKUP_TIMEOUT_S 3

/* The pause after a lookup is this multiple of its duration, but at least the minimum. */
#define LOOKUP_PAUSE_FACTOR 30
#define LOOKUP_PAUSE_MIN_MS 1000

/* Servers in other zones are ordered by their round-trip times, in steps of this size. */
#define DISTANCE_STEP_MS 10
#define DISTANCE_MAX 255

/* km_pool_clear_unused keeps the connections that were used within this time. */
#define JUST_USED_MS 500

#define BUSY_MAX_MS 1000 /* see km_pool_note_latency */

/* How long a server without a working HSM is tried last for requests that need one. */
#define NO_HSM_MS 1000

/* A server gains LATE_POINTS when a hedged request overtakes it and loses one point for each
 * answer. At LATE_MAX points it is avoided. */
#define LATE_POINTS 4
#define LATE_MAX 16

/* How long a connection is kept while it waits for a reply that will be discarded. */
#define DISCARD_WAIT_MS 5000
#define DISCARD_READ_MS 30 /* for the rest of that reply, once it has begun */

/* A connection is retired this long before the server would close it. */
#define AGE_MARGIN_S 60

struct server {
    atomic_llong avoid_until;
    atomic_llong no_hsm_until;
    atomic_llong busy_until;
    atomic_uint n_failures; /* consecutive */
    atomic_int lateness;
    atomic_bool is_unreachable; /* the last dial failed or was overtaken */
    atomic_bool is_near;        /* in the client's zone */
    atomic_uint rtt_us;         /* 0 if unknown */

    /* A server that announces another address than the configured one has two entries. */
    _Atomic(struct server *) configured; /* in the announced entry; otherwise NULL */
    _Atomic(struct server *) announced;  /* in the configured entry; otherwise NULL */

    /* Protected by the lock of the process state. */
    struct km_address_list addresses;
    int64_t next_lookup_ms;
    bool has_lookup_failed;
};

struct km_pool {
    struct km_client_conf *conf;  /* its servers are replaced under the lock of `process` */
    _Atomic(struct km_tls *) tls; /* replaced under the lock of `process` */
    _Atomic(struct km_process_state *) process;
    struct server servers[KM_SERVERS_MAX];
};

/* Returns this process's state with its lock held, or NULL if out of memory. */
static struct km_process_state *lock_state(struct km_pool *pool)
{
    struct km_process_state *process = km_process_state_get(&pool->process);

    if (process)
        pthread_mutex_lock(&process->lock);
    return process;
}

/* For KM_CLEANUP: undoes lock_state. */
static void unlock_state(struct km_process_state **process)
{
    if (*process)
        pthread_mutex_unlock(&(*process)->lock);
}

/* Keeps the ticket and the connections of `server` from being reused. Requires the lock. */
static void begin_generation(struct km_process_state *process, unsigned server)
{
    SSL_SESSION_free(KM_TAKE(process->ticket[server]));
    process->generation[server]++;
}

/* --- addresses --- */

struct km_client_server km_pool_server(struct km_pool *pool, unsigned server)
{
    KM_CLEANUP(unlock_state) struct km_process_state *process = lock_state(pool);

    return process ? pool->conf->servers[server] : (struct km_client_server){0};
}

/* Returns the time taken. */
static int64_t look_up(struct km_pool *pool, unsigned server, int timeout_s)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    struct server *s = &pool->servers[server];
    struct km_address_list found;
    int64_t started_ms = km_now_ms();

    if (!process)
        return 0;

    struct km_client_server entry = km_pool_server(pool, server);
    bool is_found = km_resolve(entry.address, timeout_s, &found);
    int64_t took_ms = km_now_ms() - started_ms;

    pthread_mutex_lock(&process->lock);
    if (is_found && strcmp(entry.address, pool->conf->servers[server].address) == 0)
        s->addresses = found;
    s->has_lookup_failed = !is_found;
    s->next_lookup_ms = km_now_ms() + MAX(LOOKUP_PAUSE_FACTOR * took_ms, LOOKUP_PAUSE_MIN_MS);
    pthread_mutex_unlock(&process->lock);
    return took_ms;
}

int64_t km_pool_look_up(struct km_pool *pool, unsigned server, bool is_urgent)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    struct server *s = &pool->servers[server];

    if (is_urgent)
        return look_up(pool, server, URGENT_LOOKUP_TIMEOUT_S);
    if (!process)
        return 0;

    /* Only one thread waits for the name server. */
    pthread_mutex_lock(&process->lock);
    bool is_due = (s->is_unreachable || s->addresses.n == 0) && km_now_ms() >= s->next_lookup_ms;
    if (is_due)
        s->next_lookup_ms = km_now_ms() + LOOKUP_PAUSE_FACTOR * LOOKUP_TIMEOUT_S * 1000;
    pthread_mutex_unlock(&process->lock);

    return is_due ? look_up(pool, server, LOOKUP_TIMEOUT_S) : 0;
}

void km_pool_hasten_lookups(struct km_pool *pool, unsigned ms)
{
    KM_CLEANUP(unlock_state) struct km_process_state *process = lock_state(pool);
    int64_t latest_ms = km_now_ms() + ms;

    for (struct server *s = pool->servers; process && s < pool->servers + KM_SERVERS_MAX; s++)
        s->next_lookup_ms = MIN(s->next_lookup_ms, latest_ms);
}

void km_pool_get_addresses(struct km_pool *pool, unsigned server, struct km_address_list *ret)
{
    KM_CLEANUP(unlock_state) struct km_process_state *process = lock_state(pool);

    *ret = process ? pool->servers[server].addresses : (struct km_address_list){0};
}

static void forget_health(struct km_pool *pool, struct server *s)
{
    s->avoid_until = 0;
    s->no_hsm_until = 0;
    s->n_failures = 0;
    s->lateness = 0;
    s->is_unreachable = false;
    s->rtt_us = 0;
    s->configured = NULL;
    s->announced = NULL;

    for (struct server *other = pool->servers; other < pool->servers + KM_SERVERS_MAX; other++) {
        if (other->configured == s)
            other->configured = NULL;
        if (other->announced == s)
            other->announced = NULL;
    }
}

enum km_err km_pool_set_server(struct km_pool *pool, unsigned server,
                               const struct km_client_server *entry, int configured)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    struct server *s = &pool->servers[server];
    struct km_address_list numeric = {0};

    if (!process)
        return KM_ERR_NOMEM;

    (void)km_resolve(entry->address, 0 /* timeout_s */, &numeric);

    pthread_mutex_lock(&process->lock);
    pool->conf->servers[server] = *entry;
    s->addresses = numeric;
    s->next_lookup_ms = 0;
    s->has_lookup_failed = false;
    begin_generation(process, server);
    pthread_mutex_unlock(&process->lock);

    km_pool_clear(pool, (int)server);
    forget_health(pool, s);
    s->is_near = pool->conf->zone && strcmp(pool->conf->zone, entry->zone) == 0;

    /* The name is looked up now, because a name server may fail together with another server. But
     * a spare address may be a name that only the servers' network knows, so it can wait. */
    if (configured < 0) {
        (void)look_up(pool, server, LOOKUP_TIMEOUT_S);
    } else {
        s->configured = &pool->servers[configured];
        pool->servers[configured].announced = s;
    }

    return KM_OK;
}

/* --- creation and destruction --- */

enum km_err km_pool_new(struct km_client_conf *conf, struct km_tls *tls, struct km_pool **ret)
{
    struct km_pool *pool = calloc(1, sizeof(*pool));
    if (!pool)
        return KM_ERR_NOMEM;

    struct km_process_state *process = km_process_state_new();
    if (!process) {
        free(pool);
        return KM_ERR_NOMEM;
    }

    pool->conf = conf;
    atomic_init(&pool->tls, km_tls_ref(tls));
    atomic_init(&pool->process, process);

    for (unsigned i = 0; i < conf->n_servers; i++) {
        if (km_pool_set_server(pool, i, &conf->servers[i], -1 /* configured */) != KM_OK) {
            km_pool_free(pool);
            return KM_ERR_NOMEM;
        }
    }

    *ret = pool;
    return KM_OK;
}

void km_pool_free(struct km_pool *pool)
{
    if (!pool)
        return;

    /* In a forked child, this first detaches the parent's connections. */
    (void)km_process_state_get(&pool->process);
    km_process_state_free(pool->process);
    km_tls_unref(pool->tls);
    free(pool);
}

/* Replaces `old` by `tls`. Returns false if another thread has replaced it already. */
static bool replace_tls(struct km_pool *pool, struct km_tls *old, struct km_tls *tls)
{
    KM_CLEANUP(unlock_state) struct km_process_state *process = lock_state(pool);

    if (!process || pool->tls != old)
        return false;

    pool->tls = km_tls_ref(tls);
    km_tls_unref(old);
    for (unsigned i = 0; i < KM_SERVERS_MAX; i++)
        begin_generation(process, i);
    return true;
}

void km_pool_reload_tls(struct km_pool *pool, bool may_change_identity)
{
    struct km_tls *old = km_pool_tls(pool);
    struct km_tls *tls = old ? km_tls_reload(old, may_change_identity) : NULL;

    if (tls && replace_tls(pool, old, tls)) {
        km_pool_clear(pool, -1 /* all servers */);
        km_log(KM_LOG_INFO, "reloaded the certificates of %s", km_tls_self(tls)->uri);
    }

    km_tls_unref(tls);
    km_tls_unref(old);
}

struct km_tls *km_pool_tls(struct km_pool *pool)
{
    KM_CLEANUP(unlock_state) struct km_process_state *process = lock_state(pool);

    return process ? km_tls_ref(pool->tls) : NULL;
}

const struct km_client_conf *km_pool_conf(const struct km_pool *pool)
{
    return pool->conf;
}

/* --- server health --- */

void km_pool_avoid(struct km_pool *pool, unsigned server, unsigned ms)
{
    struct server *s = &pool->servers[server];

    if (ms == 0) {
        const struct server *announced = s->announced;
        bool is_replaced = announced && announced->rtt_us != 0 && !announced->is_unreachable;
        unsigned n_failures = atomic_fetch_add(&s->n_failures, 1);

        ms = MIN(AVOID_FIRST_MS << MIN(n_failures, AVOID_DOUBLINGS_MAX),
                 is_replaced ? AVOID_REPLACED_MAX_MS : AVOID_MAX_MS);
        if (km_now_ms() + ms < s->avoid_until)
            return;
    }

    atomic_store(&s->avoid_until, km_now_ms() + ms);
}

void km_pool_note_unreachable(struct km_pool *pool, unsigned server)
{
    pool->servers[server].is_unreachable = true;
    km_pool_avoid(pool, server, 0);
}

void km_pool_note_success(struct km_pool *pool, unsigned server)
{
    struct server *s = &pool->servers[server];

    if (atomic_load_explicit(&s->is_unreachable, memory_order_relaxed))
        atomic_store(&s->is_unreachable, false);
    if (atomic_load_explicit(&s->n_failures, memory_order_relaxed) != 0)
        atomic_store(&s->n_failures, 0);
    if (atomic_load_explicit(&s->avoid_until, memory_order_relaxed) != 0)
        atomic_store(&s->avoid_until, 0);
    if (atomic_load_explicit(&s->lateness, memory_order_relaxed) > 0)
        atomic_fetch_sub_explicit(&s->lateness, 1, memory_order_relaxed);
}

void km_pool_note_no_hsm(struct km_pool *pool, unsigned server)
{
    atomic_store(&pool->servers[server].no_hsm_until, km_now_ms() + NO_HSM_MS);
}

void km_pool_note_latency(struct km_pool *pool, unsigned server, int64_t took_ms)
{
    pool->servers[server].busy_until = km_now_ms() + MIN(3 * took_ms, BUSY_MAX_MS);
}

int64_t km_pool_busy_until(const struct km_pool *pool, unsigned server)
{
    return pool->servers[server].busy_until;
}

unsigned km_pool_rtt_ms(const struct km_pool *pool, unsigned server)
{
    return pool->servers[server].rtt_us / 1000;
}

/* --- the order of servers --- */

enum preference { NEAR, FAR, SPARE, AVOIDED, WITHOUT_KEY };

/* A server that was never connected is last, unless all known servers are at one site. */
static unsigned distance_of(const struct km_pool *pool, unsigned server)
{
    if (pool->servers[server].rtt_us != 0)
        return MIN(km_pool_rtt_ms(pool, server) / DISTANCE_STEP_MS, DISTANCE_MAX);

    for (unsigned i = 0; i < pool->conf->n_servers; i++)
        if (km_pool_rtt_ms(pool, i) >= DISTANCE_STEP_MS)
            return DISTANCE_MAX;

    return 0;
}

/* Returns a number that is lower for a better server. */
static unsigned rank_of(const struct km_pool *pool, unsigned server, bool needs_hsm, bool lacks_key,
                        int64_t now)
{
    const struct server *s = &pool->servers[server];
    const struct server *configured = s->configured;
    bool is_near = s->is_near;
    unsigned distance = is_near ? 0 : distance_of(pool, server);
    enum preference preference = is_near ? NEAR : FAR;

    if (lacks_key)
        preference = WITHOUT_KEY;
    else if (s->avoid_until > now || (needs_hsm && s->no_hsm_until > now))
        preference = AVOIDED;
    else if (configured && !configured->is_unreachable)
        preference = SPARE;

    return (preference * (DISTANCE_MAX + 1) + distance) * 2 + (configured != NULL);
}

size_t km_pool_order(struct km_pool *pool, bool needs_hsm, uint32_t without_key, uint32_t excluded,
                     unsigned *ret)
{
    unsigned n_servers = (unsigned)pool->conf->n_servers;
    unsigned offset = (unsigned)km_cached_pid(); /* spreads processes over equal servers */
    unsigned ranks[KM_SERVERS_MAX];
    int64_t now = km_now_ms();
    size_t n = 0;

    for (unsigned k = 0; k < n_servers; k++) {
        unsigned server = (k + offset) % n_servers;
        if (excluded & (1u << server))
            continue;

        size_t at = n++;
        ranks[server] = rank_of(pool, server, needs_hsm, without_key & (1u << server), now);
        for (; at > 0 && ranks[ret[at - 1]] > ranks[server]; at--)
            ret[at] = ret[at - 1];
        ret[at] = server;
    }

    return n;
}

/* --- idle connections --- */

static bool is_expired_or_revoked(const struct km_conn *conn, int64_t now)
{
    const struct km_identity *peer = km_channel_peer(conn->channel);
    return now - conn->created_ms > (KM_CHANNEL_AGE_MAX_S - AGE_MARGIN_S) * 1000LL || !peer ||
           peer->not_after < (long long)time(NULL) || km_is_revoked(peer->name, peer->tls_key);
}

/* True if the connection is still waiting for a reply that will be discarded. */
static bool is_reply_pending(const struct km_conn *conn, int64_t now)
{
    return conn->discard_until > now && km_sp_owns_fd(&conn->sp) && km_sp_is_idle(&conn->sp);
}

/* Reads and discards a pending reply, if there is one. Returns false if the connection is
 * unusable. */
static bool discard_pending_reply(struct km_conn *conn, int64_t now)
{
    const uint8_t *frame;
    const uint8_t *part;
    size_t len;
    bool has_more;

    if (conn->discard_until == 0)
        return true;
    if (km_sp_is_idle(&conn->sp) ||
        km_sp_receive(&conn->sp, KM_FRAME_MAX, now + DISCARD_READ_MS, &frame, &len) != KM_OK ||
        km_channel_open(conn->channel, frame, len, &part, &len, &has_more) != KM_OK || has_more)
        return false;

    conn->discard_until = 0;
    return true;
}

struct km_conn *km_pool_take(struct km_pool *pool, unsigned server)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    int64_t now = km_now_ms();

    while (process) {
        pthread_mutex_lock(&process->lock);
        struct km_conn **at = &process->idle[server];
        struct km_conn *conn;
        while (*at && is_reply_pending(*at, now))
            at = &(*at)->next;

        conn = *at;
        if (conn) {
            *at = conn->next;
            process->n_idle[server]--;
        }

        pthread_mutex_unlock(&process->lock);
        if (!conn || (km_sp_owns_fd(&conn->sp) && !is_expired_or_revoked(conn, now) &&
                      discard_pending_reply(conn, now)))
            return conn;
        km_conn_free(conn);
    }

    return NULL;
}

void km_pool_put(struct km_pool *pool, struct km_conn *conn)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    if (process) {
        unsigned i = conn->server;
        conn->idle_since_ms = km_now_ms();
        pthread_mutex_lock(&process->lock);
        if (conn->generation == process->generation[i] &&
            process->n_idle[i] < KM_IDLE_CONTEXTS_MAX) {
            conn->next = process->idle[i];
            process->idle[i] = conn;
            process->n_idle[i]++;
            conn = NULL;
        }

        pthread_mutex_unlock(&process->lock);
    }

    km_conn_free(conn);
}

void km_pool_put_pending(struct km_pool *pool, struct km_conn *conn, bool is_late)
{
    struct server *s = &pool->servers[conn->server];

    if (is_late && atomic_fetch_add(&s->lateness, LATE_POINTS) + LATE_POINTS >= LATE_MAX) {
        atomic_store(&s->lateness, 0);
        km_pool_avoid(pool, conn->server, 0);
        km_pool_clear_unused(pool, (int)conn->server);
    }

    conn->discard_until = km_now_ms() + DISCARD_WAIT_MS;
    km_pool_put(pool, conn);
}

/* Closes the connections that became idle before `before_ms`. The newest ones are first. */
static void close_idle(struct km_process_state *process, int server, int64_t before_ms)
{
    struct km_conn **at = &process->idle[server];
    unsigned n_kept = 0;

    pthread_mutex_lock(&process->lock);
    for (; *at && (*at)->idle_since_ms >= before_ms; at = &(*at)->next)
        n_kept++;

    struct km_conn *conn = *at;
    *at = NULL;
    process->n_idle[server] = n_kept;
    pthread_mutex_unlock(&process->lock);

    for (struct km_conn *next; conn; conn = next) {
        next = conn->next;
        km_conn_free(conn);
    }
}

void km_pool_clear(struct km_pool *pool, int server)
{
    struct km_process_state *process = km_process_state_get(&pool->process);

    for (int i = 0; process && i < KM_SERVERS_MAX; i++) {
        if (server >= 0 && server != i)
            continue;

        pthread_mutex_lock(&process->lock);
        process->generation[i]++;
        pthread_mutex_unlock(&process->lock);
        close_idle(process, i, INT64_MAX);
    }
}

void km_pool_clear_unused(struct km_pool *pool, int server)
{
    struct km_process_state *process = km_process_state_get(&pool->process);

    for (int i = 0; process && i < KM_SERVERS_MAX; i++)
        if (server < 0 || server == i)
            close_idle(process, i, km_now_ms() - JUST_USED_MS);
}

struct km_batch_queue *km_pool_batch_queue(struct km_pool *pool, unsigned kind)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    return process ? &process->batch_queues[kind % KM_HEDGING_KINDS] : NULL;
}

/* --- new connections --- */

static enum km_err start_connection(struct km_pool *pool, struct km_conn *conn,
                                    const union km_address *address)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    socklen_t len =
        address->any.sa_family == AF_INET ? sizeof(address->ipv4) : sizeof(address->ipv6);

    if (!process)
        return KM_ERR_NOMEM;

    KM_TRY(km_sp_dial(&conn->sp, &address->any, len));

    km_sp_set_waiting(&conn->sp, true);
    conn->slot = km_process_state_add_fd(process, &conn->sp);
    if (!conn->slot)
        return KM_ERR_NOMEM;

    pthread_mutex_lock(&process->lock);
    struct km_client_server entry = pool->conf->servers[conn->server];
    struct km_tls *tls = km_tls_ref(pool->tls);
    SSL_SESSION *ticket = process->ticket[conn->server];
    if (ticket)
        SSL_SESSION_up_ref(ticket);
    conn->generation = process->generation[conn->server];
    pthread_mutex_unlock(&process->lock);

    enum km_err err = km_channel_new(tls, entry.name, ticket, &conn->channel);
    km_tls_unref(tls);
    SSL_SESSION_free(ticket);
    return err;
}

enum km_err km_pool_dial(struct km_pool *pool, unsigned server, const union km_address *address,
                         struct km_conn **ret, struct km_error *error)
{
    struct km_conn *conn = malloc(sizeof(*conn));
    enum km_err err = KM_ERR_NOMEM;

    km_pool_reload_tls(pool, false /* may_change_identity */);
    if (conn) {
        *conn = (struct km_conn){.server = server, .sp = KM_SP_CLOSED, .created_ms = km_now_ms()};
        err = start_connection(pool, conn, address);
    }

    if (err != KM_OK) {
        km_error_set(error, "%s",
                     err == KM_ERR_NET ? strerror(conn->sp.sys_errno) : km_err_text(err));
        km_conn_free(conn);
        return err;
    }

    *ret = conn;
    return KM_OK;
}

void km_pool_note_distance(struct km_pool *pool, const struct km_conn *conn)
{
    unsigned rtt_us = km_sp_rtt_us(&conn->sp);

    if (rtt_us != 0)
        pool->servers[conn->server].rtt_us = rtt_us;
}

void km_pool_note_connected(struct km_pool *pool, struct km_conn *conn,
                            const union km_address *address)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    struct server *s = &pool->servers[conn->server];

    km_sp_set_waiting(&conn->sp, false);
    km_sp_limit_ack_wait(&conn->sp, true);
    conn->rtt_us = km_sp_rtt_us(&conn->sp);
    s->rtt_us = MAX(conn->rtt_us, 1);
    s->is_unreachable = false;
    if (!process)
        return;

    SSL_SESSION *ticket = km_channel_take_session(conn->channel);
    SSL_SESSION *old_ticket = ticket;

    /* The ticket of an earlier generation could keep a replaced certificate in use. */
    pthread_mutex_lock(&process->lock);
    if (ticket && conn->generation == process->generation[conn->server]) {
        old_ticket = process->ticket[conn->server];
        process->ticket[conn->server] = ticket;
    }

    int at = km_address_list_find(&s->addresses, address);
    if (at > 0) {
        s->addresses.items[at] = s->addresses.items[0];
        s->addresses.items[0] = *address;
    }

    /* The next failure may mean that the server has moved, however soon it comes. */
    if (!s->has_lookup_failed)
        s->next_lookup_ms = 0;

    /* TSan cannot see the ticket's reference count. Freeing it under the lock orders that after the
     * handshakes that have finished with it; see tests/tsan.supp for those that have not. */
    SSL_SESSION_free(old_ticket);
    pthread_mutex_unlock(&process->lock);
}
