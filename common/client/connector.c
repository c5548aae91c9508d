/* SPDX-License-Identifier: Apache-2.0
 *
 * Staggered connection attempts, as in RFC 8305. A dial connects to the addresses of one server.
 * Starting the next address or server does not end the earlier attempts, so a silent server costs
 * only its head start, and a distant one still has the whole connect_timeout_ms. The first complete
 * TLS handshake wins.
 *
 * The kernel accepts TCP connections even for a stopped process, so the first sign of life is the
 * SP greeting. A server that has greeted but not begun the handshake has a queue of them. Dialing
 * it again would only add to its load, so the dial then outlasts connect_timeout_ms.
 *
 * A connection may also stay silent for good, as when a proxy holds it. So a silent dial keeps its
 * place, and also opens a second connection, which it replaces every second. Runs on the calling
 * thread.
 */
#include "common/client/connector.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/random_id.h"
#include "common/util/try.h"

#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* The head start that a greeting adds, apart from the round trips of the TLS handshake. */
#define HANDSHAKE_MS 250

/* The bound on the random pause after a server has dropped a new connection. It quadruples each
 * time, up to a third of the call's timeout. */
#define BACKOFF_FIRST_MS 500
#define BACKOFF_MAX_MS 5000

/* The longest pause before dialing a server that has done no work for the last dial, and the
 * lifetime of the second connection of a silent dial. */
#define REDIAL_MS 1000

/* km_connector_advance abandons a dial that is not connected this long after its head start. TCP
 * would repeat a lost SYN only after a second and more. */
#define OVERDUE_MS 500

/* How long a place in a server's queue may outlast the call; see km_connector_hand_over. */
#define QUEUE_WAIT_MS 120000

/* A server that is silent on an open connection may be stopped, or behind with accepting. If its
 * clients kept dialing anew, it would accept only those that have given up. So from the second
 * dial on, the greeting may take this long. */
#define ACCEPT_WAIT_MS 20000

#define URGENT_LOOKUP_INTERVAL_MS 1000

enum { SECOND = KM_ADDRESSES_MAX, N_CONNS }; /* the index of the second connection */

struct km_dial {
    unsigned server;
    struct km_address_list addresses;
    struct km_conn *conns[N_CONNS]; /* the attempts in progress, by address */
    unsigned n_started;
    unsigned connected_at; /* the address that accepted first, and that of conns[SECOND] */
    int64_t second_ms;     /* when conns[SECOND] is opened or replaced */
    struct km_conn *ready; /* the winner, until it is taken */
    bool is_active;
    bool is_overtaken;
    bool is_connected;      /* by TCP */
    bool was_silent;        /* an earlier dial was connected, and timed out */
    int64_t head_start_end; /* of the address that was started last */
    int64_t deadline;
    int64_t next_urgent_lookup_ms;
    unsigned backoff_ms;
    int64_t redial_ms; /* no new dial starts before this */
    int64_t failed_ms;
};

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

/* --- one address --- */

/* Answers the handshake frame `in`, or sends the first frame if it is NULL. */
static enum km_err handshake(const struct km_connector *connector, struct km_conn *conn,
                             const uint8_t *in, size_t in_len, int64_t deadline)
{
    const uint8_t *out;
    size_t out_len;
    bool is_done;
    enum km_err err = km_channel_handshake(conn->channel, in, in_len, &out, &out_len, &is_done);

    if (out_len == 0)
        return err;
    if (connector->early_request)
        conn->has_early_request = km_channel_add_early_request(
            conn->channel, connector->early_request, connector->early_request_len, &out, &out_len);

    /* After an error this is the alert, from which the server logs the cause. */
    enum km_err send_err = km_sp_send(&conn->sp, out, out_len, deadline);
    return err != KM_OK ? err : send_err;
}

/* Continues connecting after poll has reported an event. */
static enum km_err advance(const struct km_connector *connector, struct km_conn *conn,
                           int64_t deadline)
{
    enum km_sp_state before = conn->sp.state;
    const uint8_t *in;
    size_t in_len;

    if (before == KM_SP_OPEN) {
        auto receive = conn->has_early_request ? km_sp_receive_first : km_sp_receive;
        enum km_err err = receive(&conn->sp, KM_FRAME_MAX, km_now_ms() + 1, &in, &in_len);

        if (err == KM_ERR_TIMEOUT) /* the rest of the frame is on its way */
            return KM_OK;
        return err != KM_OK ? err : handshake(connector, conn, in, in_len, deadline);
    }

    /* Sending the ClientHello before the server's greeting has arrived saves a round trip. */
    KM_TRY(km_sp_advance(&conn->sp));
    if (before == KM_SP_DIALING && conn->sp.state == KM_SP_GREETING)
        return handshake(connector, conn, NULL, 0, deadline);
    return KM_OK;
}

/* Records why connecting failed. `conn` may be NULL. */
static void add_failure(struct km_connector *connector, unsigned server, const struct km_conn *conn,
                        enum km_err err)
{
    const char *stage = conn && conn->sp.state == KM_SP_OPEN ? "TLS handshake: " : "";
    const char *reason = km_err_text(err);

    if (conn && conn->channel && km_channel_error(conn->channel)->cause[0] != '\0') {
        stage = "";
        reason = km_channel_error(conn->channel)->cause;
    } else if (conn && err == KM_ERR_NET) {
        reason = conn->sp.sys_errno != 0 ? strerror(conn->sp.sys_errno) : "closed by the server";
    } else if (err == KM_ERR_PROTO) {
        reason = "not a keymoot server";
    }

    km_failures_add(connector->failures, server, err, "%s%s", stage, reason);
}

/* --- one server --- */

static bool is_active(const struct km_dial *dial)
{
    return dial && dial->is_active;
}

/* True if `server` has greeted the dial in progress. */
static bool is_greeted(const struct km_connector *connector, unsigned server)
{
    return is_active(connector->dials[server]) && !(connector->down & (1u << server));
}

uint32_t km_connector_greeting_only(const struct km_connector *connector)
{
    uint32_t servers = 0;

    for (unsigned s = 0; s < KM_SERVERS_MAX; s++)
        if (is_greeted(connector, s))
            servers |= 1u << s;
    return servers;
}

uint32_t km_connector_stalled(const struct km_connector *connector)
{
    size_t n_down = (size_t)__builtin_popcount(connector->down);

    if (n_down == 0 || n_down + 1 < km_pool_conf(connector->pool)->n_servers)
        return 0;
    return km_connector_greeting_only(connector);
}

static bool has_attempts(const struct km_dial *dial)
{
    for (unsigned i = 0; i < N_CONNS; i++)
        if (dial->conns[i])
            return true;

    return false;
}

static void stop_dial(struct km_connector *connector, struct km_dial *dial)
{
    for (unsigned i = 0; i < N_CONNS; i++) {
        /* The next probe of a distant server then has more time. */
        if (connector->is_background && dial->conns[i] && km_sp_owns_fd(&dial->conns[i]->sp))
            km_pool_note_distance(connector->pool, dial->conns[i]);
        km_conn_free(KM_TAKE(dial->conns[i]));
    }

    dial->is_active = false;
}

static void fail_dial(struct km_connector *connector, struct km_dial *dial)
{
    stop_dial(connector, dial);
    dial->failed_ms = km_now_ms();
    connector->failed |= 1u << dial->server;
    km_pool_note_unreachable(connector->pool, dial->server);
}

/* A lookup blocks. The pool spaces lookups out and their time is not counted, because other servers
 * may still answer the call. Once all servers have failed, there is nothing better to do. */
static void look_up(struct km_connector *connector, struct km_dial *dial)
{
    size_t n_servers = km_pool_conf(connector->pool)->n_servers;
    bool is_urgent = !connector->is_background &&
                     (size_t)__builtin_popcount(connector->failed) == n_servers &&
                     km_now_ms() >= dial->next_urgent_lookup_ms;
    int64_t took_ms = km_pool_look_up(connector->pool, dial->server, is_urgent);

    connector->lookups_ms += took_ms;
    if (is_urgent)
        dial->next_urgent_lookup_ms = km_now_ms() + URGENT_LOOKUP_INTERVAL_MS;
    else
        *connector->deadline += took_ms;

    for (size_t i = 0; i < n_servers; i++)
        if (connector->dials[i])
            connector->dials[i]->deadline += took_ms;
}

/* Starts the dial from the first address. Returns true if the server has a new address. */
static bool reset_dial(struct km_connector *connector, struct km_dial *dial)
{
    struct km_address_list before = dial->addresses;

    km_pool_get_addresses(connector->pool, dial->server, &dial->addresses);
    dial->n_started = 0;
    dial->is_connected = false;
    dial->is_active = true;
    dial->deadline = km_now_ms() + km_pool_conf(connector->pool)->connect_timeout_ms;

    for (unsigned i = 0; i < dial->addresses.n; i++)
        if (km_address_list_find(&before, &dial->addresses.items[i]) < 0)
            return true;

    return false;
}

static int64_t head_start_end(const struct km_connector *connector, unsigned server, unsigned ms)
{
    unsigned rtt_ms = km_pool_rtt_ms(connector->pool, server);

    return km_now_ms() + ms + 2 * km_pool_acceptable_rtt_ms(connector->pool, server, rtt_ms);
}

/* Starts the next address if it is due. */
static void start_address(struct km_connector *connector, struct km_dial *dial)
{
    while (dial->n_started < dial->addresses.n &&
           (!has_attempts(dial) || km_now_ms() >= dial->head_start_end)) {
        unsigned i = dial->n_started++;
        struct km_error error = {0};

        dial->head_start_end = head_start_end(connector, dial->server, KM_CONNECT_RACE_MS);
        enum km_err err = km_pool_dial(connector->pool, dial->server, &dial->addresses.items[i],
                                       &dial->conns[i], &error);
        if (err != KM_OK) {
            km_failures_add(connector->failures, dial->server, err, "%s", KM_ERROR_TEXT(&error));
            dial->head_start_end = km_now_ms();
        }
    }
}

/* Returns when the second connection is due, or INT64_MAX. In a storm of clients it would double
 * the handshakes, so a server that has greeted gets none while a call can expect its turn. */
static int64_t second_due_ms(const struct km_connector *connector, const struct km_dial *dial)
{
    bool is_queued = is_greeted(connector, dial->server) && !connector->is_background &&
                     !km_connector_stalled(connector);

    return dial->is_connected && !is_queued ? dial->second_ms : INT64_MAX;
}

static void postpone_second(const struct km_connector *connector, struct km_dial *dial)
{
    dial->second_ms = km_now_ms() + REDIAL_MS + 3 * km_pool_rtt_ms(connector->pool, dial->server);
}

static void replace_second(struct km_connector *connector, struct km_dial *dial)
{
    struct km_conn **first = &dial->conns[dial->connected_at];
    struct km_conn **second = &dial->conns[SECOND];

    /* The connection that has come further stays. */
    if (*second && (!*first || (*second)->sp.state > (*first)->sp.state)) {
        km_conn_free(*first);
        *first = KM_TAKE(*second);
    }

    km_conn_free(KM_TAKE(*second));
    postpone_second(connector, dial);
    if (connector->is_background) /* a probe waits for it; a call sees it in its pauses */
        dial->head_start_end = head_start_end(connector, dial->server, KM_CONNECT_RACE_MS);

    /* After a failure, the first connection still waits. */
    (void)!km_pool_dial(connector->pool, dial->server, &dial->addresses.items[dial->connected_at],
                        second, &(struct km_error){0});
}

/* Starts the next address, or fails the dial if none is left and the name has no new ones. */
static void continue_dial(struct km_connector *connector, struct km_dial *dial, bool may_look_up)
{
    if (km_now_ms() >= dial->deadline) {
        add_failure(connector, dial->server, NULL, KM_ERR_TIMEOUT);
        dial->was_silent = dial->is_connected;
    } else {
        start_address(connector, dial);
        if (has_attempts(dial) && km_now_ms() >= second_due_ms(connector, dial))
            replace_second(connector, dial);
        if (has_attempts(dial))
            return;
    }

    fail_dial(connector, dial);
    if (!may_look_up)
        return;

    look_up(connector, dial);
    if (reset_dial(connector, dial))
        start_address(connector, dial);
    dial->is_active = has_attempts(dial);
    if (dial->is_active)
        connector->failed &= ~(1u << dial->server);
}

static unsigned backoff_max_ms(const struct km_connector *connector, const struct km_dial *dial)
{
    bool has_greeted = connector->greeted & (1u << dial->server);

    return MIN(km_pool_conf(connector->pool)->timeout_ms / 3,
               has_greeted ? BACKOFF_MAX_MS : REDIAL_MS);
}

/* While the call has a place in one server's queue, it seldom dials those that have failed. */
static bool may_redial(const struct km_connector *connector, const struct km_dial *dial)
{
    int64_t redial_ms = dial->redial_ms;

    if (dial->failed_ms != 0 && !connector->is_background && km_connector_greeting_only(connector))
        redial_ms = MAX(redial_ms, dial->failed_ms + backoff_max_ms(connector, dial));
    return km_now_ms() >= redial_ms;
}

/* Returns the server's dial, or NULL if out of memory. */
static struct km_dial *start_dial(struct km_connector *connector, unsigned server, bool may_look_up)
{
    struct km_dial *dial = connector->dials[server];

    if (dial && (dial->is_active || !may_redial(connector, dial)))
        return dial;
    if (!dial)
        dial = connector->dials[server] = calloc(1, sizeof(*dial));
    if (!dial) {
        add_failure(connector, server, NULL, KM_ERR_NOMEM);
        return NULL;
    }

    dial->server = server;
    dial->is_overtaken = false;
    connector->down |= 1u << server;
    if (may_look_up)
        look_up(connector, dial);

    (void)reset_dial(connector, dial);
    if (dial->addresses.n == 0)
        km_failures_add(connector->failures, server, KM_ERR_NET, "cannot resolve the host name");

    continue_dial(connector, dial, may_look_up);
    return dial;
}

/* A server with too many handshakes closes new connections. If thousands of clients redialed at
 * once, it would do nothing else. */
static void back_off(struct km_connector *connector, struct km_dial *dial)
{
    dial->backoff_ms =
        MIN(MAX(4 * dial->backoff_ms, BACKOFF_FIRST_MS), backoff_max_ms(connector, dial));

    /* A proxy also closes connections while its server is down, so keep time for more dials. */
    int64_t now_ms = km_now_ms();
    int64_t pause_ms = dial->backoff_ms - (int64_t)(km_random_id() % (dial->backoff_ms / 2 + 1));
    dial->redial_ms = now_ms + MIN(pause_ms, (*connector->deadline - now_ms) / 2);
}

/* Handles an event on dial->conns[i]. */
static void on_event(struct km_connector *connector, struct km_dial *dial, unsigned i)
{
    struct km_conn *conn = dial->conns[i];
    unsigned address = i == SECOND ? dial->connected_at : i;
    bool was_greeted = conn->sp.state == KM_SP_OPEN;
    enum km_err err = advance(connector, conn, dial->deadline);
    int cause = conn->sp.sys_errno;

    if (err == KM_OK && conn->sp.state != KM_SP_DIALING) {
        if (!dial->is_connected && (dial->was_silent || connector->is_background))
            dial->deadline = MAX(dial->deadline, km_now_ms() + ACCEPT_WAIT_MS);
        if (!dial->is_connected) {
            dial->connected_at = address;
            postpone_second(connector, dial);
        }

        dial->is_connected = true;
        connector->reached |= 1u << dial->server;
    }

    bool is_closed_by_server = cause == 0 || cause == ECONNRESET || cause == EPIPE;
    if (err == KM_ERR_NET && is_closed_by_server)
        back_off(connector, dial);

    /* If another server has taken over the address, the one that was dialed is down. */
    if ((err == KM_ERR_NET || err == KM_ERR_IDENTITY) && was_greeted)
        connector->down |= 1u << dial->server;

    /* The wait in the server's queue is over. */
    if (was_greeted)
        dial->deadline =
            MIN(dial->deadline, km_now_ms() + km_pool_conf(connector->pool)->connect_timeout_ms);

    if (err != KM_OK) {
        add_failure(connector, dial->server, conn, err);
        km_sp_set_waiting(&conn->sp, false); /* the alert must arrive */
        km_conn_free(KM_TAKE(dial->conns[i]));
    } else if (km_channel_peer(conn->channel)) {
        km_pool_note_connected(connector->pool, conn, &dial->addresses.items[address]);
        dial->ready = KM_TAKE(dial->conns[i]);
        stop_dial(connector, dial);
    } else if (!was_greeted && conn->sp.state == KM_SP_OPEN) {
        connector->greeted |= 1u << dial->server;
        connector->down &= ~(1u << dial->server);
        *connector->deadline = MAX(*connector->deadline, connector->queue_end);
        dial->deadline = MAX(dial->deadline, *connector->deadline + QUEUE_WAIT_MS);
        dial->head_start_end = head_start_end(connector, dial->server, HANDSHAKE_MS);
    }
}

/* --- all servers --- */

struct poll_set {
    nfds_t n;
    struct pollfd fds[KM_SERVERS_MAX * N_CONNS + 1];
};

/* Adds the attempts of `dial` to `set`, and returns when the dial needs attention at the latest. */
static int64_t add_attempts(struct poll_set *set, const struct km_connector *connector,
                            const struct km_dial *dial)
{
    int64_t due_ms = MIN(second_due_ms(connector, dial), dial->deadline);

    for (unsigned i = 0; i < N_CONNS; i++) {
        const struct km_conn *conn = dial->conns[i];

        if (conn)
            set->fds[set->n++] = (struct pollfd){conn->sp.fd, km_sp_events(&conn->sp), 0};
    }

    if (dial->n_started < dial->addresses.n)
        return MIN(dial->head_start_end, due_ms);
    return due_ms;
}

static bool has_event(const struct poll_set *set, const struct km_sp *sp)
{
    for (nfds_t i = 0; i < set->n; i++)
        if (set->fds[i].fd == sp->fd)
            return set->fds[i].revents != 0;

    return false;
}

bool km_connector_wait(struct km_connector *connector, int64_t until, const struct km_sp *watched)
{
    struct km_dial *const *dials = connector->dials;
    struct poll_set set = {.n = 0};

    if (watched)
        set.fds[set.n++] = (struct pollfd){watched->fd, POLLIN, 0};
    for (unsigned s = 0; s < KM_SERVERS_MAX; s++) {
        int64_t due = is_active(dials[s]) ? add_attempts(&set, connector, dials[s]) : until;

        until = MIN(until, due);
    }

    int64_t left = until - km_now_ms();
    km_fork_barrier_suspend();
    (void)poll(set.fds, set.n, (int)MIN(MAX(left, 0), INT_MAX)); /* a signal only shortens it */
    km_fork_barrier_resume();
    if (watched && has_event(&set, watched))
        return false;

    for (unsigned s = 0; s < KM_SERVERS_MAX; s++)
        for (unsigned i = 0; is_active(dials[s]) && i < N_CONNS; i++)
            if (dials[s]->conns[i] && has_event(&set, &dials[s]->conns[i]->sp))
                on_event(connector, dials[s], i);

    for (unsigned s = 0; s < KM_SERVERS_MAX; s++)
        if (is_active(dials[s]))
            continue_dial(connector, dials[s], !watched /* may_look_up */);

    return true;
}

/* Takes the new connection to the first of these servers that has one. Returns NULL if none has. */
static struct km_conn *take_ready(struct km_connector *connector, const unsigned *order, size_t n)
{
    for (size_t k = 0; k < n; k++) {
        struct km_dial *dial = connector->dials[order[k]];

        if (dial && dial->ready)
            return KM_TAKE(dial->ready);
    }

    return NULL;
}

/* Records that the servers in `order` before `winner` were overtaken. Their dials continue, in case
 * the winner does not answer the request. */
static void note_winner(struct km_connector *connector, const unsigned *order, unsigned winner)
{
    connector->failed &= ~(1u << winner);

    for (; *order != winner; order++) {
        struct km_dial *dial = connector->dials[*order];

        if (!is_active(dial) || dial->is_overtaken)
            continue;

        dial->is_overtaken = true;
        km_failures_add(connector->failures, *order, KM_ERR_TIMEOUT, "slow to connect");
        km_pool_note_unreachable(connector->pool, *order);
    }
}

struct km_conn *km_connector_connect(struct km_connector *connector, const unsigned *order,
                                     size_t n, const struct km_sp *watched)
{
    struct km_conn *conn = NULL;

    for (size_t k = 0; k < n && !conn; k++) {
        conn = take_ready(connector, order, k + 1);
        if (!conn)
            conn = km_pool_take(connector->pool, order[k]);
        if (conn)
            break;

        /* The farther or slower the next server is, the longer this one is worth waiting for. */
        unsigned bonus_ms = k + 1 < n ? km_pool_cost_ms(connector->pool, order[k + 1]) : 0;
        struct km_dial *dial = start_dial(connector, order[k], !watched /* may_look_up */);

        while (!conn && is_active(dial)) {
            bool is_last_address = dial->n_started == dial->addresses.n;
            int64_t until = is_last_address ? dial->head_start_end + bonus_ms : dial->deadline;

            /* Racing against a server that answers other calls would only multiply handshakes. */
            int64_t busy_until = km_pool_busy_until(connector->pool, order[k]);
            until = MAX(until, busy_until);

            if (km_now_ms() >= *connector->deadline)
                return NULL;
            if (km_now_ms() >= until)
                break;
            if (!km_connector_wait(connector, MIN(until, *connector->deadline), watched))
                return NULL;

            conn = take_ready(connector, order, k + 1);
        }
    }

    if (conn)
        note_winner(connector, order, conn->server);
    return conn;
}

/* The application may close the sockets of a dial that outlasts a call. */
static bool owns_sockets(const struct km_dial *dial)
{
    for (unsigned i = 0; i < N_CONNS; i++)
        if (dial->conns[i] && !km_sp_owns_fd(&dial->conns[i]->sp))
            return false;

    return true;
}

uint32_t km_connector_advance(struct km_connector *connector, uint32_t servers, int wait_ms)
{
    int64_t earliest_end = km_now_ms() + wait_ms;
    int64_t until = 0;
    uint32_t pending;

    for (unsigned s = 0; s < KM_SERVERS_MAX; s++)
        if (is_active(connector->dials[s]) && !owns_sockets(connector->dials[s]))
            stop_dial(connector, connector->dials[s]);

    /* First take what has arrived since the application's last call. */
    (void)km_connector_wait(connector, 0 /* until */, NULL /* watched */);

    for (unsigned s = 0; s < KM_SERVERS_MAX; s++) {
        struct km_dial *dial = connector->dials[s];

        if (is_active(dial) && !dial->is_connected &&
            km_now_ms() >= dial->head_start_end + OVERDUE_MS)
            fail_dial(connector, dial);
        if (servers & (1u << s))
            start_dial(connector, s, true /* may_look_up */);
    }

    do {
        (void)km_connector_wait(connector, until, NULL /* watched */);

        pending = 0;
        until = 0;
        for (unsigned s = 0; s < KM_SERVERS_MAX; s++) {
            struct km_conn *conn = take_ready(connector, &s, 1);

            if (conn)
                km_pool_put(connector->pool, conn);
            if (!is_active(connector->dials[s]))
                continue;

            pending |= 1u << s;
            until = MAX(until, MAX(connector->dials[s]->head_start_end, earliest_end));
        }
    } while (wait_ms != KM_CONNECTOR_NO_WAIT && km_now_ms() < until);

    return pending;
}

uint32_t km_connector_find_near(struct km_connector *connector, uint32_t servers, unsigned ms)
{
    for (unsigned s = 0; s < KM_SERVERS_MAX; s++)
        if (servers & (1u << s))
            start_dial(connector, s, true /* may_look_up */);

    int64_t until = km_now_ms() + ms;
    bool is_over = false;

    /* Poll once more after the time is up, because this thread may have been delayed. */
    while (!is_over && (servers & ~connector->reached)) {
        is_over = km_now_ms() >= until;
        km_connector_wait(connector, until, NULL /* watched */);
    }

    return connector->reached;
}

int64_t km_connector_next_dial_ms(const struct km_connector *connector)
{
    int64_t next_ms = INT64_MAX;

    for (size_t s = 0; s < km_pool_conf(connector->pool)->n_servers; s++)
        next_ms = MIN(next_ms, connector->dials[s] ? connector->dials[s]->redial_ms : 0);
    return next_ms;
}

bool km_connector_is_pending(const struct km_connector *connector)
{
    for (unsigned s = 0; s < KM_SERVERS_MAX; s++) {
        const struct km_dial *dial = connector->dials[s];

        if (dial && (dial->ready || (dial->is_active && !(connector->failed & (1u << s)))))
            return true;
    }

    return false;
}

/* The next call would take the reply to such a request for its own. */
static bool has_early_request(const struct km_dial *dial)
{
    for (unsigned i = 0; i < N_CONNS; i++)
        if (dial->conns[i] && dial->conns[i]->has_early_request)
            return true;

    return false;
}

void km_connector_hand_over(struct km_connector *from, struct km_connector *to)
{
    for (unsigned s = 0; s < KM_SERVERS_MAX; s++) {
        struct km_dial *dial = from->dials[s];
        uint32_t down = from->down & (1u << s);

        if (!is_active(dial) || !dial->is_connected || !owns_sockets(dial) ||
            has_early_request(dial))
            continue;

        km_failures_add(from->failures, s, KM_ERR_TIMEOUT, "%s",
                        down ? km_err_text(KM_ERR_TIMEOUT) : "busy with other handshakes");
        if (down)
            km_pool_note_unreachable(from->pool, s);

        to->dials[s] = dial;
        to->down = (to->down & ~(1u << s)) | down;
        to->reached |= 1u << s;
        from->dials[s] = NULL;
    }
}

void km_connector_fini(struct km_connector *connector, bool has_timed_out)
{
    for (unsigned s = 0; s < KM_SERVERS_MAX; s++) {
        struct km_dial *dial = connector->dials[s];

        if (!dial)
            continue;
        if (dial->is_active && has_timed_out) {
            add_failure(connector, s, NULL, KM_ERR_TIMEOUT);
            km_pool_note_unreachable(connector->pool, s);
        }

        stop_dial(connector, dial);
        if (dial->ready)
            km_pool_put(connector->pool, dial->ready);
        free(dial);
        connector->dials[s] = NULL;
    }
}
