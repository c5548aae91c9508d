/* SPDX-License-Identifier: Apache-2.0
 *
 * Records how each server has behaved, and derives the order in which calls try the servers. A
 * server that is avoided is only tried later, never left out. Any thread; lock-free.
 */
#include "common/client/pool_private.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"

#include <sys/param.h>

#define AVOID_FIRST_MS 100
#define AVOID_DOUBLINGS_MAX 9
#define AVOID_MAX_MS 2000
#define AVOID_REPLACED_MAX_MS 30000 /* for a configured address while the announced one works */

/* Servers in other zones are ordered by their round-trip times, in steps of this size. */
#define DISTANCE_STEP_MS 10
#define DISTANCE_MAX 255

#define BUSY_FACTOR 3 /* see km_pool_note_latency */
#define BUSY_MAX_MS 1000

/* How long a server without a working HSM is tried last for requests that need one. */
#define NO_HSM_MS 1000

/* A server gains LATE_POINTS when a hedged request overtakes it and loses one point for each
 * answer. At LATE_MAX points it is avoided. */
#define LATE_POINTS 4
#define LATE_MAX 16

void km_pool_avoid(struct km_pool *pool, unsigned server, unsigned ms)
{
    pool->servers[server].avoid_until = km_now_ms() + ms;
}

void km_pool_back_off(struct km_pool *pool, unsigned server)
{
    struct km_pool_entry *s = &pool->servers[server];
    const struct km_pool_entry *announced = s->announced;
    bool is_replaced = announced && announced->rtt_us != 0 && !announced->is_unreachable;
    unsigned n_failures = atomic_fetch_add(&s->n_failures, 1);
    unsigned ms = MIN(AVOID_FIRST_MS << MIN(n_failures, AVOID_DOUBLINGS_MAX),
                      is_replaced ? AVOID_REPLACED_MAX_MS : AVOID_MAX_MS);

    if (km_now_ms() + ms >= s->avoid_until)
        km_pool_avoid(pool, server, ms);
}

void km_pool_note_unreachable(struct km_pool *pool, unsigned server)
{
    pool->servers[server].is_unreachable = true;
    km_pool_back_off(pool, server);
}

void km_pool_note_success(struct km_pool *pool, unsigned server)
{
    struct km_pool_entry *s = &pool->servers[server];

    /* This runs for every answer, so the shared fields are written only if they change. */
    if (atomic_load_explicit(&s->is_unreachable, memory_order_relaxed))
        atomic_store(&s->is_unreachable, false);
    if (atomic_load_explicit(&s->n_failures, memory_order_relaxed) != 0)
        atomic_store(&s->n_failures, 0);
    if (atomic_load_explicit(&s->avoid_until, memory_order_relaxed) != 0)
        atomic_store(&s->avoid_until, 0);
    if (atomic_load_explicit(&s->lateness, memory_order_relaxed) > 0)
        atomic_fetch_sub_explicit(&s->lateness, 1, memory_order_relaxed);
}

bool km_pool_note_late(struct km_pool *pool, unsigned server)
{
    struct km_pool_entry *s = &pool->servers[server];

    if (atomic_fetch_add(&s->lateness, LATE_POINTS) + LATE_POINTS < LATE_MAX)
        return false;

    atomic_store(&s->lateness, 0);
    km_pool_back_off(pool, server);
    return true;
}

void km_pool_note_no_hsm(struct km_pool *pool, unsigned server)
{
    atomic_store(&pool->servers[server].no_hsm_until, km_now_ms() + NO_HSM_MS);
}

void km_pool_note_latency(struct km_pool *pool, unsigned server, int64_t took_ms)
{
    pool->servers[server].busy_until = km_now_ms() + MIN(BUSY_FACTOR * took_ms, BUSY_MAX_MS);
}

int64_t km_pool_busy_until(const struct km_pool *pool, unsigned server)
{
    return pool->servers[server].busy_until;
}

void km_pool_note_distance(struct km_pool *pool, const struct km_conn *conn)
{
    unsigned rtt_us = km_sp_rtt_us(&conn->sp);

    if (rtt_us != 0)
        pool->servers[conn->server].rtt_us = rtt_us;
}

unsigned km_pool_rtt_ms(const struct km_pool *pool, unsigned server)
{
    return pool->servers[server].rtt_us / 1000;
}

/* --- the order of servers --- */

/* Servers are sorted by these fields, in this order. A lower value is better. */
struct rank {
    enum preference { NEAR, FAR, SPARE, AVOIDED, WITHOUT_KEY } preference;
    unsigned distance;
    bool is_announced;
};

static bool is_worse(struct rank a, struct rank b)
{
    if (a.preference != b.preference)
        return a.preference > b.preference;
    if (a.distance != b.distance)
        return a.distance > b.distance;
    return a.is_announced && !b.is_announced;
}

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

static struct rank rank_of(const struct km_pool *pool, unsigned server, bool needs_hsm,
                           bool lacks_key, int64_t now)
{
    const struct km_pool_entry *s = &pool->servers[server];
    const struct km_pool_entry *configured = s->configured;
    bool is_near = s->is_near;
    unsigned distance = is_near ? 0 : distance_of(pool, server);
    enum preference preference = is_near ? NEAR : FAR;

    if (lacks_key)
        preference = WITHOUT_KEY;
    else if (s->avoid_until > now || (needs_hsm && s->no_hsm_until > now))
        preference = AVOIDED;
    else if (configured && !configured->is_unreachable)
        preference = SPARE;

    return (struct rank){preference, distance, .is_announced = configured != NULL};
}

size_t km_pool_order(struct km_pool *pool, bool needs_hsm, uint32_t without_key, uint32_t excluded,
                     unsigned *ret)
{
    unsigned n_servers = (unsigned)pool->conf->n_servers;
    unsigned offset = (unsigned)km_cached_pid(); /* spreads processes over equal servers */
    struct rank ranks[KM_SERVERS_MAX];
    int64_t now = km_now_ms();
    size_t n = 0;

    for (unsigned k = 0; k < n_servers; k++) {
        unsigned server = (k + offset) % n_servers;
        if (excluded & (1u << server))
            continue;

        size_t at = n++; /* an insertion sort, which keeps the order of equal servers */
        ranks[server] = rank_of(pool, server, needs_hsm, without_key & (1u << server), now);
        for (; at > 0 && is_worse(ranks[ret[at - 1]], ranks[server]); at--)
            ret[at] = ret[at - 1];
        ret[at] = server;
    }

    return n;
}
