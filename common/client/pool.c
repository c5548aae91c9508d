/* SPDX-License-Identifier: Apache-2.0
 *
 * The connection pool: keeps idle connections for reuse, and starts new ones with the current
 * certificates and TLS tickets. pool_addresses.c looks the servers up, and pool_health.c ranks
 * them. Any thread; the lock is never held while waiting.
 */
#include "common/client/pool_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/wire/revocation.h"
#include "common/wire/streaming.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>

/* km_pool_clear_unused keeps the connections that were used within this time. */
#define JUST_USED_MS 500

/* How long a connection is kept while it waits for a reply that will be discarded. */
#define DISCARD_WAIT_MS 5000
#define DISCARD_READ_MS 30 /* for the rest of that reply, once it has begun */

/* A connection is retired this long before the server would close it. */
#define AGE_MARGIN_S 60

/* --- the pool and its certificates --- */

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
    KM_CLEANUP(km_pool_unlockp) struct km_process_state *process = km_pool_lock(pool);

    if (!process || pool->tls != old)
        return false;

    pool->tls = km_tls_ref(tls);
    km_tls_unref(old);
    for (unsigned i = 0; i < KM_SERVERS_MAX; i++)
        km_pool_begin_generation(process, i);
    return true;
}

void km_pool_reload_tls(struct km_pool *pool, bool may_change_identity)
{
    struct km_tls *old = km_pool_tls(pool);
    struct km_tls *tls = old ? km_tls_reload(old, may_change_identity) : NULL;

    if (tls && replace_tls(pool, old, tls)) {
        km_pool_clear(pool, KM_ALL_SERVERS);
        km_log(KM_LOG_INFO, "reloaded the certificates of %s", km_tls_self(tls)->uri);
    }

    km_tls_unref(tls);
    km_tls_unref(old);
}

struct km_tls *km_pool_tls(struct km_pool *pool)
{
    KM_CLEANUP(km_pool_unlockp) struct km_process_state *process = km_pool_lock(pool);

    return process ? km_tls_ref(pool->tls) : NULL;
}

const struct km_client_conf *km_pool_conf(const struct km_pool *pool)
{
    return pool->conf;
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

    km_channel_wipe(conn->channel);
    conn->discard_until = 0;
    return true;
}

/* Removes the newest idle connection that is not waiting for a reply. Returns NULL if none. */
static struct km_conn *pop_idle(struct km_pool *pool, unsigned server, int64_t now)
{
    KM_CLEANUP(km_pool_unlockp) struct km_process_state *process = km_pool_lock(pool);
    if (!process)
        return NULL;

    struct km_conn **at = &process->idle[server];
    while (*at && is_reply_pending(*at, now))
        at = &(*at)->next;

    struct km_conn *conn = *at;
    if (conn) {
        *at = conn->next;
        process->n_idle[server]--;
    }

    return conn;
}

struct km_conn *km_pool_take(struct km_pool *pool, unsigned server)
{
    int64_t now = km_now_ms();
    struct km_conn *conn;

    while ((conn = pop_idle(pool, server, now))) {
        /* The application may have closed the descriptor. */
        bool is_valid = km_sp_owns_fd(&conn->sp) && !is_expired_or_revoked(conn, now);

        if (is_valid && discard_pending_reply(conn, now))
            return conn;
        km_conn_free(conn);
    }

    return NULL;
}

void km_pool_put(struct km_pool *pool, struct km_conn *conn)
{
    unsigned i = conn->server;

    conn->idle_since_ms = km_now_ms();
    if (conn->has_early_request)
        conn->discard_until = conn->idle_since_ms + DISCARD_WAIT_MS;
    conn->has_early_request = false;

    struct km_process_state *process = km_pool_lock(pool);
    if (process && conn->generation == process->generation[i] &&
        process->n_idle[i] < KM_IDLE_CONTEXTS_MAX) {
        conn->next = process->idle[i];
        process->idle[i] = KM_TAKE(conn);
        process->n_idle[i]++;
    }

    km_pool_unlockp(&process);
    km_conn_free(conn);
}

void km_pool_put_pending(struct km_pool *pool, struct km_conn *conn, bool is_late)
{
    if (is_late && km_pool_note_late(pool, conn->server))
        km_pool_clear_unused(pool, (int)conn->server);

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
        if (server != KM_ALL_SERVERS && server != i)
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
        if (server == KM_ALL_SERVERS || server == i)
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
    return err ? err : km_streaming_offer(conn->channel);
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

void km_pool_note_connected(struct km_pool *pool, struct km_conn *conn,
                            const union km_address *address)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    struct km_pool_entry *s = &pool->servers[conn->server];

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
