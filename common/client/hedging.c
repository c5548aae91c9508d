/* SPDX-License-Identifier: Apache-2.0
 *
 * Estimates the 99th percentile of the latency without storing samples. The estimate rises by
 * 1/16 when a reply is slower than it and falls by 1/1600 otherwise, so it settles where one
 * reply in a hundred is slower. Any thread; lock-free.
 */
#include "common/client/hedging.h"

#include <sys/param.h>

#define UNIT 1024u /* units of p99 per millisecond */

/* Bounds on the hedging delay. The minimum allows for scheduling delays on a busy machine. The
 * maximum limits the time lost to a stopped server. UNKNOWN applies before the first reply. */
#define USE_MIN_MS 10u
#define USE_MAX_MS 150u
#define USE_UNKNOWN_MS 100u
#define CHANGE_MIN_MS 150u
#define CHANGE_UNKNOWN_MS 250u
#define SAMPLE_MAX_MS 1000000
#define CREDIT_MAX (256 * KM_HEDGING_BUDGET)

void km_hedging_init(struct km_hedging *hedging)
{
    for (int i = 0; i < KM_HEDGING_KINDS; i++)
        atomic_init(&hedging->p99[i], 0);
    atomic_init(&hedging->credit, CREDIT_MAX);
}

void km_hedging_record(struct km_hedging *hedging, unsigned kind, int64_t took_ms)
{
    atomic_uint *p99 = &hedging->p99[kind % KM_HEDGING_KINDS];
    unsigned now = atomic_load_explicit(p99, memory_order_relaxed);
    unsigned took = (unsigned)MIN(MAX(took_ms, 0), SAMPLE_MAX_MS) * UNIT;
    int credit = atomic_load_explicit(&hedging->credit, memory_order_relaxed);

    if (now == 0)
        now = took * 2 + 2 * UNIT;
    else if (took > now)
        now += now / 16 + 1;
    else
        now -= now / 1600;

    atomic_store_explicit(p99, now, memory_order_relaxed);
    if (credit < CREDIT_MAX)
        atomic_fetch_add_explicit(&hedging->credit, 1, memory_order_relaxed);
}

unsigned km_hedging_delay_ms(const struct km_hedging *hedging, unsigned kind, bool is_change)
{
    unsigned ms =
        atomic_load_explicit(&hedging->p99[kind % KM_HEDGING_KINDS], memory_order_relaxed) / UNIT;

    if (ms == 0)
        return is_change ? CHANGE_UNKNOWN_MS : USE_UNKNOWN_MS;
    if (is_change)
        return MAX(ms, CHANGE_MIN_MS);

    return MIN(MAX(ms, USE_MIN_MS), USE_MAX_MS);
}

bool km_hedging_try_spend(struct km_hedging *hedging)
{
    if (atomic_fetch_sub_explicit(&hedging->credit, KM_HEDGING_BUDGET, memory_order_relaxed) >=
        KM_HEDGING_BUDGET)
        return true;

    atomic_fetch_add_explicit(&hedging->credit, KM_HEDGING_BUDGET, memory_order_relaxed);
    return false;
}
