/* SPDX-License-Identifier: Apache-2.0
 *
 * The connection pool. A server counts as reachable only once it has sent the SP greeting,
 * because the kernel accepts TCP connections even for a stopped process. Any thread; the lock is
 * never held while waiting.
 */
#include "common/client/process_state.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "common/wire/revocation.h"

#include <assert.h>
#include <netdb.h>
#include <openssl/err.h>
#include <poll.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#define ADDRESSES_MAX 4
#define RESOLVE_AGAIN_MS 10000
#define AVOID_FIRST_MS 100
#define AVOID_DOUBLINGS_MAX 5
#define AVOID_MAX_MS 2000

/* The timeout of a call's first connection attempt to a server, if there are other servers. */
#define FIRST_CONNECT_MS 250

/* How long a server without a working HSM is tried last for requests that need one. */
#define NO_HSM_MS 1000

/* A server gains LATE_POINTS when a hedged request overtakes it and loses one point for each
 * answer. At LATE_MAX points it is avoided. */
#define LATE_POINTS 4
#define LATE_MAX 16

/* How long a connection is kept while it waits for a reply that will be discarded. */
#define DISCARD_WAIT_MS 5000

/* A connection is retired this long before the server would close it. */
#define AGE_MARGIN_S 60

struct server {
    atomic_llong avoid_until;
    atomic_llong no_hsm_until;
    atomic_uint n_failures; /* consecutive */
    atomic_int lateness;

    /* The resolved addresses. After km_pool_new, `addr` and `addr_len` are protected by the lock
     * of the process state. */
    struct sockaddr_storage addr[ADDRESSES_MAX];
    socklen_t addr_len[ADDRESSES_MAX];
    atomic_uint n_addrs;
    atomic_llong resolved_at;
    bool is_numeric;
};

struct km_pool {
    const struct km_client_conf *conf;
    _Atomic(struct km_tls *) tls; /* replaced under the lock of `process` */
    _Atomic(struct km_process_state *) process;
    struct server servers[KM_SERVERS_MAX];
};

/* --- addresses --- */

static void resolve(struct server *server, const char *address)
{
    char host[256];
    const char *port;
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM,
                             .ai_flags = AI_NUMERICSERV | AI_NUMERICHOST};
    struct addrinfo *found = NULL;

    if (!km_address_split(address, host, sizeof(host), &port))
        return;

    server->is_numeric = getaddrinfo(host, port, &hints, &found) == 0;
    hints.ai_flags = AI_NUMERICSERV | AI_ADDRCONFIG;
    km_fork_barrier_suspend();
    if (!server->is_numeric && getaddrinfo(host, port, &hints, &found) != 0)
        found = NULL;

    km_fork_barrier_resume();
    unsigned n = 0;
    for (const struct addrinfo *ai = found; ai && n < ADDRESSES_MAX; ai = ai->ai_next) {
        memcpy(&server->addr[n], ai->ai_addr, ai->ai_addrlen);
        server->addr_len[n++] = ai->ai_addrlen;
    }

    if (found)
        freeaddrinfo(found);
    if (n > 0)
        atomic_store(&server->n_addrs, n);
    atomic_store(&server->resolved_at, km_now_ms());
}

/* Chooses an address of server `i`, moving to the next one after each failure. A host name is
 * resolved again if connections keep failing. */
static bool pick_address(struct km_pool *pool, unsigned i, struct sockaddr_storage *ret,
                         socklen_t *ret_len)
{
    struct server *server = &pool->servers[i];
    unsigned failures = atomic_load(&server->n_failures);
    bool is_stale =
        atomic_load(&server->n_addrs) == 0 || (failures > ADDRESSES_MAX && !server->is_numeric);
    struct km_process_state *process = km_process_state_get(&pool->process);

    if (!process)
        return false;
    if (is_stale && km_now_ms() - atomic_load(&server->resolved_at) > RESOLVE_AGAIN_MS) {
        struct server resolved = {.is_numeric = false};
        resolve(&resolved, pool->conf->servers[i].address);
        pthread_mutex_lock(&process->lock);
        if (atomic_load(&resolved.n_addrs) > 0) {
            memcpy(server->addr, resolved.addr, sizeof(server->addr));
            memcpy(server->addr_len, resolved.addr_len, sizeof(server->addr_len));
            atomic_store(&server->n_addrs, atomic_load(&resolved.n_addrs));
        }

        atomic_store(&server->resolved_at, km_now_ms());
        pthread_mutex_unlock(&process->lock);
    }

    pthread_mutex_lock(&process->lock);
    unsigned n = atomic_load(&server->n_addrs);
    if (n > 0) {
        *ret = server->addr[failures % n];
        *ret_len = server->addr_len[failures % n];
    }

    pthread_mutex_unlock(&process->lock);
    return n > 0;
}

/* --- creation and destruction --- */

enum km_err km_pool_new(const struct km_client_conf *conf, struct km_tls *tls, struct km_pool **ret)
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

    for (size_t i = 0; i < conf->n_servers; i++)
        resolve(&pool->servers[i], conf->servers[i].address);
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
    struct km_process_state *process = km_process_state_get(&pool->process);
    if (!process)
        return false;

    pthread_mutex_lock(&process->lock);
    bool is_replaced = pool->tls == old;
    if (is_replaced) {
        pool->tls = km_tls_ref(tls);
        km_tls_unref(old);
        for (int i = 0; i < KM_SERVERS_MAX; i++) {
            SSL_SESSION_free(process->ticket[i]);
            process->ticket[i] = NULL;
        }
    }

    pthread_mutex_unlock(&process->lock);
    return is_replaced;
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
    struct km_process_state *process = km_process_state_get(&pool->process);
    if (!process)
        return NULL;

    pthread_mutex_lock(&process->lock);
    struct km_tls *tls = km_tls_ref(pool->tls);
    pthread_mutex_unlock(&process->lock);
    return tls;
}

/* --- server health --- */

void km_failures_add(struct km_failures *failures, unsigned server, enum km_err err,
                     const char *format, ...)
{
    va_list args;

    /* The call's deadline often cuts the last attempt short, so an earlier cause is more
     * informative than a timeout. */
    if (err != KM_ERR_TIMEOUT || failures->n[server] == 0) {
        va_start(args, format);
        vsnprintf(failures->reason[server], sizeof(failures->reason[server]), format, args);
        va_end(args);
    }

    failures->err[server] = err;
    failures->n[server]++;
}

void km_pool_avoid(struct km_pool *pool, unsigned server, unsigned ms)
{
    struct server *s = &pool->servers[server];

    if (ms == 0) {
        unsigned n_failures = atomic_fetch_add(&s->n_failures, 1);

        ms = MIN(AVOID_FIRST_MS << MIN(n_failures, AVOID_DOUBLINGS_MAX), AVOID_MAX_MS);
    }

    atomic_store(&s->avoid_until, km_now_ms() + ms);
}

void km_pool_note_success(struct km_pool *pool, unsigned server)
{
    struct server *s = &pool->servers[server];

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

void km_pool_order(struct km_pool *pool, bool needs_hsm, uint32_t without_key, unsigned *ret)
{
    enum { NEAR, FAR, AVOIDED, WITHOUT_KEY, N_CLASSES };
    const struct km_client_conf *conf = pool->conf;

    /* The offset spreads processes over the servers. */
    unsigned n = (unsigned)conf->n_servers;
    unsigned at = 0;
    unsigned offset = (unsigned)km_cached_pid();
    unsigned char class[KM_SERVERS_MAX];
    int64_t now = km_now_ms();

    /* Classify each server only once, because other threads may change avoid_until. */
    for (unsigned i = 0; i < n; i++) {
        bool is_near = conf->zone && strcmp(conf->zone, conf->servers[i].zone) == 0;
        bool lacks_hsm = needs_hsm && atomic_load_explicit(&pool->servers[i].no_hsm_until,
                                                           memory_order_relaxed) > now;
        bool is_avoided = lacks_hsm || atomic_load_explicit(&pool->servers[i].avoid_until,
                                                            memory_order_relaxed) > now;

        if (without_key & (1u << i))
            class[i] = WITHOUT_KEY;
        else if (is_avoided)
            class[i] = AVOIDED;
        else
            class[i] = is_near ? NEAR : FAR;
    }

    for (unsigned char c = 0; c < N_CLASSES; c++) {
        for (unsigned k = 0; k < n; k++) {
            unsigned i = (k + offset) % n;
            if (class[i] == c)
                ret[at++] = i;
        }
    }

    assert(at == n);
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
    return conn->discard_until > now && km_sp_is_idle(&conn->sp);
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
        km_sp_receive(&conn->sp, KM_FRAME_MAX, now + KM_CONNECT_RACE_MS, &frame, &len) != KM_OK ||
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
        if (!conn || (!is_expired_or_revoked(conn, now) && discard_pending_reply(conn, now)))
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
    }

    conn->discard_until = km_now_ms() + DISCARD_WAIT_MS;
    km_pool_put(pool, conn);
}

void km_pool_drop(struct km_pool *pool, struct km_conn *conn)
{
    (void)pool;
    km_conn_free(conn);
}

void km_pool_clear(struct km_pool *pool, int server)
{
    struct km_process_state *process = km_process_state_get(&pool->process);

    for (int i = 0; process && i < KM_SERVERS_MAX; i++) {
        if (server >= 0 && server != i)
            continue;

        pthread_mutex_lock(&process->lock);
        struct km_conn *conn = process->idle[i];
        process->idle[i] = NULL;
        process->n_idle[i] = 0;
        process->generation[i]++;
        pthread_mutex_unlock(&process->lock);
        for (struct km_conn *next; conn; conn = next) {
            next = conn->next;
            km_conn_free(conn);
        }
    }
}

struct km_batch_queue *km_pool_batch_queue(struct km_pool *pool)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    return process ? &process->batch_queue : NULL;
}

/* --- new connections --- */

/* A connection attempt to one server. */
struct dial {
    unsigned server;
    struct km_conn *conn;
};

/* Describes a failure to connect. `sys_errno` is 0 if the server closed the connection. */
static const char *connect_error_text(enum km_err err, int sys_errno)
{
    if (err != KM_ERR_NET)
        return km_err_text(err);
    return sys_errno != 0 ? strerror(sys_errno) : "closed by the server";
}

static void fail_dial(struct km_pool *pool, struct dial *dial, enum km_err err,
                      struct km_failures *failures)
{
    int sys_errno = !dial->conn ? 0 : dial->conn->sp.sys_errno;
    const char *reason =
        err == KM_ERR_PROTO ? "not a keymoot server" : connect_error_text(err, sys_errno);

    km_failures_add(failures, dial->server, err, "%s", reason);
    km_pool_avoid(pool, dial->server, 0);
    km_conn_free(dial->conn);
    dial->conn = NULL;
}

static enum km_err start_dial(struct km_pool *pool, struct dial *dial)
{
    struct sockaddr_storage addr;
    socklen_t addr_len;
    struct km_process_state *process = km_process_state_get(&pool->process);

    dial->conn = calloc(1, sizeof(*dial->conn));
    if (!dial->conn || !process)
        return KM_ERR_NOMEM;

    dial->conn->sp = KM_SP_CLOSED;
    dial->conn->server = dial->server;
    dial->conn->created_ms = km_now_ms();
    pthread_mutex_lock(&process->lock);
    dial->conn->generation = process->generation[dial->server];
    pthread_mutex_unlock(&process->lock);
    if (!pick_address(pool, dial->server, &addr, &addr_len)) {
        dial->conn->sp.sys_errno = EADDRNOTAVAIL;
        return KM_ERR_NET;
    }

    enum km_err err = km_sp_dial(&dial->conn->sp, (const struct sockaddr *)&addr, addr_len);
    if (err != KM_OK)
        return err;

    dial->conn->slot = km_process_state_add_fd(process, dial->conn->sp.fd);
    return dial->conn->slot ? KM_OK : KM_ERR_NOMEM;
}

static enum km_err advance_dial(struct dial *dial, short revents)
{
    if (!dial->conn || revents == 0)
        return KM_OK;
    return km_sp_advance(&dial->conn->sp);
}

/* Runs one or two connection attempts until one receives the greeting or `watched` becomes
 * readable. */
static enum km_err race_dials(struct km_pool *pool, struct dial dials[2], bool has_second,
                              int64_t deadline, const struct km_sp *watched,
                              struct km_failures *failures, struct km_conn **ret)
{
    int64_t race_at = km_now_ms() + KM_CONNECT_RACE_MS;
    enum km_err err = start_dial(pool, &dials[0]);

    if (err != KM_OK)
        fail_dial(pool, &dials[0], err, failures);

    while (dials[0].conn || dials[1].conn) {
        int64_t now = km_now_ms();
        if (now >= deadline) {
            err = KM_ERR_TIMEOUT;
            for (int i = 0; i < 2; i++)
                if (dials[i].conn)
                    fail_dial(pool, &dials[i], err, failures);
            break;
        }

        if (has_second && !dials[1].conn && now >= race_at) {
            has_second = false;
            err = start_dial(pool, &dials[1]);
            if (err != KM_OK)
                fail_dial(pool, &dials[1], err, failures);
        }

        struct pollfd fds[3] = {
            {.fd = -1}, {.fd = -1}, {.fd = watched ? watched->fd : -1, .events = POLLIN}};
        for (int i = 0; i < 2; i++) {
            if (dials[i].conn)
                fds[i] = (struct pollfd){dials[i].conn->sp.fd, km_sp_events(&dials[i].conn->sp), 0};
        }

        int64_t until = has_second && race_at < deadline ? race_at : deadline;
        km_fork_barrier_suspend();
        (void)poll(fds, 3, until > now ? (int)(until - now) : 0); /* the loop handles EINTR */
        km_fork_barrier_resume();
        if (fds[2].revents != 0)
            return KM_ERR_BUSY;

        for (int i = 0; i < 2; i++) {
            enum km_err failure = advance_dial(&dials[i], fds[i].revents);
            if (failure != KM_OK) {
                err = failure;
                fail_dial(pool, &dials[i], err, failures);
            } else if (dials[i].conn && dials[i].conn->sp.state == KM_SP_OPEN) {
                *ret = dials[i].conn;
                dials[i].conn = NULL;
                return KM_OK;
            }
        }
    }

    return err;
}

/* Performs the TLS handshake. Returns KM_ERR_BUSY if `watched` becomes readable first. */
static enum km_err handshake(struct km_pool *pool, struct km_conn *conn, int64_t deadline,
                             const struct km_sp *watched, struct km_failures *failures)
{
    struct km_process_state *process = km_process_state_get(&pool->process);
    const uint8_t *in = NULL;
    const uint8_t *out;
    size_t in_len = 0;
    size_t out_len;
    bool is_done;
    bool is_sent;

    if (!process)
        return KM_ERR_NOMEM;

    pthread_mutex_lock(&process->lock);
    struct km_tls *tls = km_tls_ref(pool->tls);
    SSL_SESSION *ticket = process->ticket[conn->server];
    if (ticket)
        SSL_SESSION_up_ref(ticket);

    pthread_mutex_unlock(&process->lock);
    enum km_err err =
        km_channel_new(tls, pool->conf->servers[conn->server].name, ticket, &conn->channel);

    while (err == KM_OK) {
        err = km_channel_handshake(conn->channel, in, in_len, &out, &out_len, &is_done);
        if (err != KM_OK) {
            km_failures_add(failures, conn->server, err, "%s",
                            km_channel_error(conn->channel)->reason);

            /* Send the alert, so that the server can log the cause. Its reply is irrelevant. */
            if (out_len > 0)
                (void)!km_sp_exchange(&conn->sp, out, out_len, KM_FRAME_MAX, km_now_ms() + 1, &in,
                                      &in_len, &is_sent);
            goto out;
        }

        if (is_done)
            break;

        err = km_sp_send(&conn->sp, out, out_len, deadline);
        if (err == KM_OK && watched && km_sp_wait_readable(&conn->sp, watched, deadline) == 1)
            err = KM_ERR_BUSY;
        if (err == KM_OK)
            err = km_sp_receive(&conn->sp, KM_FRAME_MAX, deadline, &in, &in_len);
    }

    if (err == KM_ERR_BUSY)
        goto out;
    if (err != KM_OK) {
        km_failures_add(failures, conn->server, err, "TLS handshake: %s",
                        connect_error_text(err, conn->sp.sys_errno));
        goto out;
    }

    conn->rtt_us = km_sp_rtt_us(&conn->sp);
    SSL_SESSION *newest = km_channel_take_session(conn->channel);
    if (newest) {
        pthread_mutex_lock(&process->lock);
        SSL_SESSION *old = newest;
        if (pool->tls == tls) { /* a resumed session would keep a replaced certificate in use */
            old = process->ticket[conn->server];
            process->ticket[conn->server] = newest;
        }

        pthread_mutex_unlock(&process->lock);
        SSL_SESSION_free(old);
    }

out:
    SSL_SESSION_free(ticket);
    km_tls_unref(tls);
    return err;
}

enum km_err km_pool_dial(struct km_pool *pool, unsigned first, int second, int64_t deadline,
                         const struct km_sp *watched, struct km_failures *failures,
                         struct km_conn **ret)
{
    km_pool_reload_tls(pool, false /* may_change_identity */);

    /* Start with a short timeout, so that a stopped server does not delay a call that another
     * can answer. Double it with each attempt, so that a distant server is eventually reached. */
    unsigned doublings = MIN(failures->n[first], KM_CONNECT_DOUBLINGS_MAX);
    int64_t connect_deadline = km_now_ms() + ((int64_t)FIRST_CONNECT_MS << doublings);
    if (pool->conf->n_servers > 1 && connect_deadline < deadline)
        deadline = connect_deadline;

    struct dial dials[2] = {{.server = first}, {.server = second >= 0 ? (unsigned)second : 0}};
    struct km_conn *conn = NULL;
    enum km_err err = race_dials(pool, dials, second >= 0, deadline, watched, failures, &conn);

    for (int i = 0; i < 2; i++) {
        if (dials[i].conn && err != KM_ERR_BUSY) {
            km_failures_add(failures, dials[i].server, KM_ERR_TIMEOUT,
                            "another server connected sooner");
            km_pool_avoid(pool, dials[i].server, 0);
        }

        km_conn_free(dials[i].conn);
    }

    if (err != KM_OK && !conn)
        return err;

    err = handshake(pool, conn, deadline, watched, failures);
    if (err != KM_OK) {
        if (err != KM_ERR_BUSY)
            km_pool_avoid(pool, conn->server, 0);

        km_conn_free(conn);
        return err;
    }

    *ret = conn;
    return KM_OK;
}
