/* SPDX-License-Identifier: Apache-2.0
 *
 * Connections that no call is waiting for: a spare one to another zone, the probes that notice the
 * end of an outage, and places in the queues of busy servers. The client has no thread for them, so
 * a call does this work when it is due.
 *
 * A busy process must not stall for a distant or silent server, so each of its calls only advances
 * the dials. The next call of any other process may be far off, so it waits for them briefly. Any
 * thread, but only one at a time uses the dials.
 */
#include "common/client/client_private.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "common/util/random_id.h"

#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define BUSY_MS 250 /* a process is busy if a call comes this soon after the work was due */

/* The pause between probes. It is a multiple of a probe's duration, within these bounds. */
#define PROBE_PAUSE_FACTOR 5
#define PROBE_PAUSE_MIN_MS 250
#define PROBE_PAUSE_MAX_MS 1000

/* A port may be open because the server is stopped, or because a proxy stands before it. A probe
 * waits for its greeting for this part of the time that the process was idle, up to the maximum. */
#define GREETING_WAIT_DIVISOR 20
#define GREETING_WAIT_MAX_MS 500

#define LOOKUP_PAUSE_MAX_MS 10000 /* during an outage, which may include the name service */

/* How long a dial stays useful without a call. By default a server waits 5 s for a client. */
#define DIAL_KEPT_MS 4000

#define SPARE_CHECK_MS 30000            /* plus up to as much again, which spreads the processes */
#define SPARE_RETRY_MS (10 * 60 * 1000) /* how long a server that has failed is passed over */
#define SPARE_WAIT_MS 500               /* for a server whose distance is unknown */

/* Returns false if another thread is using the dials. */
static bool acquire(struct km_client *client)
{
    struct km_background *background = &client->background;
    pid_t user_pid = background->user_pid;
    pid_t pid = km_cached_pid();

    if (user_pid == pid || !atomic_compare_exchange_strong(&background->user_pid, &user_pid, pid))
        return false;

    /* A forked child forgets its parent's dials. The pool closes their sockets. */
    if (background->dials_pid != pid) {
        background->dials_pid = pid;
        background->is_dialing_spare = false;
        background->connector = (struct km_connector){.pool = client->pool,
                                                      .failures = &background->failures,
                                                      .deadline = &background->deadline,
                                                      .is_background = true};
    }

    background->deadline = km_now_ms() + PROBE_PAUSE_MAX_MS;
    return true;
}

static void release(struct km_background *background)
{
    background->user_pid = 0;
}

static void end_dials(struct km_background *background)
{
    km_connector_fini(&background->connector, false /* has_timed_out */);
    background->is_dialing_spare = false;
}

void km_client_end_background(struct km_client *client)
{
    if (!acquire(client))
        return;

    end_dials(&client->background);
    release(&client->background);
}

/* True if the pool has an idle connection to `server` that the server has not closed. */
static bool is_connected(struct km_pool *pool, unsigned server)
{
    struct km_conn *conn;

    while ((conn = km_pool_take(pool, server)) && !km_sp_is_idle(&conn->sp))
        km_conn_free(conn);

    if (conn)
        km_pool_put(pool, conn);
    return conn != NULL;
}

/* --- places in queues. Dialing again with each call would add to the servers' load. --- */

void km_client_keep_places(struct km_client *client, struct km_outgoing_request *call)
{
    struct km_background *background = &client->background;

    if (km_now_ms() < call->deadline || !acquire(client))
        return;

    /* If the next call comes too late, the servers begin the handshakes in vain. */
    end_dials(background);
    if (!call->follows_late)
        km_connector_hand_over(&call->connector, &background->connector);
    background->timed_out_ms = km_now_ms();
    release(background);
}

void km_client_take_places(struct km_client *client, struct km_outgoing_request *call)
{
    struct km_background *background = &client->background;

    if (background->timed_out_ms == 0 || !acquire(client))
        return;

    call->follows_late = km_now_ms() - background->timed_out_ms > DIAL_KEPT_MS;
    if (!call->follows_late)
        km_connector_hand_over(&background->connector, &call->connector);
    end_dials(background);
    background->timed_out_ms = 0;
    release(background);
}

/* --- outages --- */

/* True if a server serves again, is too busy to be asked, or refuses this client. `late_ms` is how
 * long ago the probe was due, which shows how long the process has been idle. */
static bool probe(struct km_client *client, int64_t late_ms)
{
    struct km_connector *connector = &client->background.connector;
    unsigned n_servers = (unsigned)client->conf.n_servers;
    uint32_t unconnected = 0;

    km_pool_hasten_lookups(client->pool, LOOKUP_PAUSE_MAX_MS);
    connector->reached = 0;
    connector->greeted = 0;
    (void)km_connector_advance(connector, 0 /* servers */, KM_CONNECTOR_NO_WAIT);

    /* The server has closed so old a dial by now. But if it has greeted, it will again. */
    bool expects_greeting = late_ms > DIAL_KEPT_MS && connector->greeted != 0;
    if (late_ms > DIAL_KEPT_MS)
        end_dials(&client->background);

    for (unsigned i = 0; i < n_servers; i++)
        if (!is_connected(client->pool, i))
            unconnected |= 1u << i;

    bool is_busy = late_ms < BUSY_MS;
    uint32_t pending =
        km_connector_advance(connector, unconnected, is_busy ? KM_CONNECTOR_NO_WAIT : 0);

    int64_t extra_ms =
        MIN(late_ms / GREETING_WAIT_DIVISOR, GREETING_WAIT_MAX_MS) - KM_CONNECT_RACE_MS;
    if (expects_greeting)
        pending = km_connector_advance(connector, 0 /* servers */, PROBE_PAUSE_MAX_MS);
    else if (extra_ms > 0 && (pending & connector->reached & connector->down))
        pending = km_connector_advance(connector, 0 /* servers */, (int)extra_ms);

    /* A server is alive if it has greeted, or if its port has opened since the outage began. One
     * that had stalled after its greeting must do more than that. */
    uint32_t stalled = client->background.silent;
    uint32_t opened =
        connector->reached & ~atomic_fetch_or(&client->background.reached, connector->reached);
    if (pending & ~stalled & (opened | ~connector->down))
        pending = km_connector_advance(connector, 0 /* servers */, 0 /* wait_ms */);

    uint32_t alive = (pending & opened) | (unconnected & ~connector->down);
    alive &= ~(pending & stalled);

    uint32_t connected = 0;
    bool all_mismatch = true; /* calls must then report the wrong certificates */
    for (unsigned i = 0; i < n_servers; i++) {
        if (is_connected(client->pool, i))
            connected |= 1u << i;

        all_mismatch &=
            (connector->greeted & (1u << i)) && connector->failures->err[i] == KM_ERR_IDENTITY;
    }

    return (alive & ~connected) || all_mismatch || !km_client_are_down(client, connected);
}

bool km_client_is_in_outage(struct km_client *client)
{
    struct km_background *background = &client->background;

    if (background->outage_pid != km_cached_pid())
        return false;

    int64_t start_ms = km_now_ms();
    int64_t late_ms = start_ms - background->probe_ms;
    if (late_ms < 0)
        return true;

    /* If the last probe is old, use the result of the one that another thread is making. */
    if (!acquire(client)) {
        km_fork_barrier_suspend();
        while (late_ms >= BUSY_MS && background->user_pid == km_cached_pid())
            usleep(1000);
        km_fork_barrier_resume();
        return background->outage_pid == km_cached_pid();
    }

    if (late_ms < BUSY_MS)
        background->probe_ms = INT64_MAX; /* the other threads need not wait */

    bool has_ended = background->outage_pid != km_cached_pid() || probe(client, late_ms);
    int64_t pause_ms = PROBE_PAUSE_FACTOR * (km_now_ms() - start_ms);

    background->probe_ms = km_now_ms() + MIN(MAX(pause_ms, PROBE_PAUSE_MIN_MS), PROBE_PAUSE_MAX_MS);
    if (has_ended && atomic_exchange(&background->outage_pid, 0) != 0) {
        background->timed_out_ms = km_now_ms(); /* the call takes over the probe's dials */
        km_log(KM_LOG_WARN, "a server has returned; calls wait for the cluster again");
    }

    release(background);
    return !has_ended;
}

void km_client_note_failure(struct km_client *client, const struct km_outgoing_request *call)
{
    uint32_t silent = call->silent & ~km_down_servers(call);

    /* Only a whole timeout tells an outage from an election or a restart. */
    if (!client->conf.fails_fast || km_now_ms() < call->deadline ||
        (km_down_servers(call) | silent) != km_client_all_servers(client))
        return;

    /* A server that was silent for this call may have answered others. */
    for (unsigned i = 0; i < client->conf.n_servers; i++)
        if ((silent & (1u << i)) && km_pool_busy_until(client->pool, i) > call->started_ms)
            return;

    /* A server may have refused only this request, for example because it needs the leader. And a
     * sound one is silent while a change waits for the lease of another. */
    uint32_t doubtful =
        (call->unavailable & ~call->connector.down) | (call->is_change ? silent : 0);
    if (!km_client_are_down(client, doubtful))
        return;

    client->background.probe_ms = km_now_ms();
    client->background.reached = call->connector.reached | call->unavailable;
    client->background.silent = silent;
    client->background.is_served = false;
    if (atomic_exchange(&client->background.outage_pid, km_cached_pid()) != km_cached_pid())
        km_log(KM_LOG_WARN, "every server is down; calls fail at once until one returns");
}

/* --- the spare connection --- */

/* Returns the server that calls would go to if the zone of `in_use` were lost, or else any other
 * server, or else -1. */
static int choose_spare(struct km_client *client, unsigned in_use)
{
    struct km_client_server used = km_pool_server(client->pool, in_use);
    unsigned order[KM_SERVERS_MAX];
    size_t n = km_pool_order(client->pool, false /* needs_hsm */, 0 /* without_key */,
                             client->background.failed_spares, order);
    int chosen = -1;

    for (size_t k = 0; k < n; k++) {
        struct km_client_server server = km_pool_server(client->pool, order[k]);

        if (strcmp(server.name, used.name) == 0)
            continue;
        if (strcmp(server.zone, used.zone) != 0)
            return (int)order[k];
        if (chosen < 0)
            chosen = (int)order[k];
    }

    return chosen;
}

/* Returns false if a later call must continue the dial. */
static bool connect_spare(struct km_client *client, unsigned in_use, bool is_busy)
{
    struct km_background *background = &client->background;
    uint32_t to_dial = 0;

    if (!background->is_dialing_spare) {
        if (km_now_ms() >= background->retry_spares_ms)
            background->failed_spares = 0;

        int spare = choose_spare(client, in_use);
        if (spare < 0 || is_connected(client->pool, (unsigned)spare))
            return true;

        background->spare = (unsigned)spare;
        background->is_dialing_spare = true;
        to_dial = 1u << spare;
    }

    int wait_ms = km_pool_rtt_ms(client->pool, background->spare) == 0 ? SPARE_WAIT_MS : 0;
    uint32_t pending = km_connector_advance(&background->connector, to_dial,
                                            is_busy ? KM_CONNECTOR_NO_WAIT : wait_ms);
    if (pending && is_busy)
        return false;

    end_dials(background);
    if (!is_connected(client->pool, background->spare)) {
        background->failed_spares |= 1u << background->spare;
        background->retry_spares_ms = km_now_ms() + SPARE_RETRY_MS;
    }

    return true;
}

static void postpone_spare(struct km_background *background)
{
    background->spare_ms =
        km_now_ms() + SPARE_CHECK_MS + (int64_t)(km_random_id() % SPARE_CHECK_MS);
}

void km_client_keep_spare(struct km_client *client, const struct km_outgoing_request *call)
{
    struct km_background *background = &client->background;

    /* Short processes need no spare. And if this one has just had to reconnect, others may still be
     * waiting for their first connection. */
    if (call->has_reconnected || background->spare_ms == 0)
        postpone_spare(background);

    int64_t late_ms = km_now_ms() - background->spare_ms;
    if (late_ms < 0 || !acquire(client))
        return;

    if (late_ms > DIAL_KEPT_MS)
        end_dials(background);
    if (connect_spare(client, call->server, late_ms < BUSY_MS))
        postpone_spare(background);
    else
        background->spare_ms = km_now_ms();
    release(background);
}
