/* SPDX-License-Identifier: Apache-2.0
 *
 * Obtains the connections for one call, from the pool or by connecting to several servers and
 * addresses at once. Servers are identified as in pool.h. Runs on the calling thread.
 */
#pragma once

#include "common/client/pool.h"

/* If an address has not sent its greeting this long after it was due, the next address or server
 * is dialed as well. */
#define KM_CONNECT_RACE_MS 30

/* The failures of one call on each server, for its log line. */
struct km_failures {
    unsigned n[KM_SERVERS_MAX];
    enum km_err err[KM_SERVERS_MAX];
    char reason[KM_SERVERS_MAX][160];
};

struct km_dial;

/* The caller sets the first group of members and zeroes the others. */
struct km_connector {
    struct km_pool *pool;
    struct km_failures *failures;
    int64_t *deadline;  /* of the call; postponed by lookups, unless all servers have failed */
    int64_t queue_end;  /* a server's greeting postpones the deadline to this time; may be 0 */
    bool is_background; /* no call depends on it, so lookups are never urgent */

    /* If set, new connections carry this request in their handshake; see km_conn.has_early_request.
     * Several servers may get it. */
    const uint8_t *early_request;
    size_t early_request_len;

    uint32_t reached; /* a bit for each server that has accepted a TCP connection */
    uint32_t greeted; /* a bit for each server that has sent its greeting */
    uint32_t failed;  /* a bit for each server to which connecting has failed */
    uint32_t down; /* a bit for each server that has not greeted, has closed, or is another one */
    int64_t lookups_ms; /* the time spent on looking up host names */
    struct km_dial *dials[KM_SERVERS_MAX];
};

/* Records a failed attempt on `server` and its cause. */
void km_failures_add(struct km_failures *failures, unsigned server, enum km_err err,
                     const char *format, ...) __attribute__((format(printf, 4, 5)));

/* Returns a connection to one of the `n` servers in `order`, which the caller then owns. Each
 * server has a head start over the next. One that fails or is overtaken is recorded in the failures
 * and avoided.
 *
 * Returns NULL after the last head start, at the deadline, or when `watched` is readable. Dials may
 * then be in progress; they continue in later calls of this function and of km_connector_wait. No
 * host name is looked up unless `watched` is NULL. */
struct km_conn *km_connector_connect(struct km_connector *connector, const unsigned *order,
                                     size_t n, const struct km_sp *watched);

/* Waits for one step of a dial in progress, or until `until`. Returns false if it stopped waiting
 * because `watched`, which may be NULL, is readable. */
bool km_connector_wait(struct km_connector *connector, int64_t until, const struct km_sp *watched);

#define KM_CONNECTOR_NO_WAIT (-1)

/* For dials that outlast a call of the application. Abandons those that are overdue, dials
 * `servers` (a bit for each), and puts the connections that are ready into the pool. Unless
 * `wait_ms` is KM_CONNECTOR_NO_WAIT, it waits for each dial until its head start is over, but for
 * at least `wait_ms`. Returns the servers that are still being dialed. */
uint32_t km_connector_advance(struct km_connector *connector, uint32_t servers, int wait_ms);

/* Dials `servers` (a bit for each), and returns those that accept the TCP connection within `ms`.
 * Their kernels do that, so it does not depend on their load. */
uint32_t km_connector_find_near(struct km_connector *connector, uint32_t servers, unsigned ms);

/* Returns when some server may be dialed again (km_now_ms). That is in the future only if all have
 * just closed a new connection. */
int64_t km_connector_next_dial_ms(const struct km_connector *connector);

/* Returns a bit for each server that has greeted a dial in progress. It is busy or has stalled. */
uint32_t km_connector_greeting_only(const struct km_connector *connector);

/* Returns the bit of such a server if all others are down, or else 0. Without them it could not
 * serve for long, so its queue is not worth waiting in. */
uint32_t km_connector_stalled(const struct km_connector *connector);

/* True if a dial is in progress to a server that has not failed yet. */
bool km_connector_is_pending(const struct km_connector *connector);

/* Moves the dials that wait on an open connection to `to`, which has none. They count as timeouts
 * of `from`. */
void km_connector_hand_over(struct km_connector *from, struct km_connector *to);

/* Abandons the dials in progress, and returns unused connections to the pool. If `has_timed_out` is
 * set, those dials are recorded as failures. */
void km_connector_fini(struct km_connector *connector, bool has_timed_out);
