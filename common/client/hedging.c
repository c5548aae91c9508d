/* SPDX-License-Identifier: Apache-2.0
 *
 * The 99th percentile without keeping samples: an estimate that rises by a 16th when a reply took
 * longer and falls by a 1600th when it did not rests where one in a hundred takes longer.
 */
#include "common/client/hedging.h"

#define UNIT 1024u     /* of p99, per ms */
#define USE_MIN_MS 10u /* what a busy machine's scheduler costs anybody now and then */
#define USE_MAX_MS \
    150u /* so that a server that stops costs no more, however slow the replies were */
#define USE_UNKNOWN_MS 100u
#define CHANGE_MIN_MS 150u
#define CHANGE_UNKNOWN_MS 250u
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
    unsigned took = took_ms < 0 ? 0 : took_ms > 1000000 ? 1000000 * UNIT : (unsigned)took_ms * UNIT;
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

    if (is_change)
        return ms == 0 ? CHANGE_UNKNOWN_MS : ms < CHANGE_MIN_MS ? CHANGE_MIN_MS : ms;
    return ms == 0           ? USE_UNKNOWN_MS
           : ms < USE_MIN_MS ? USE_MIN_MS
           : ms > USE_MAX_MS ? USE_MAX_MS
                             : ms;
}

bool km_hedging_try_spend(struct km_hedging *hedging)
{
    if (atomic_fetch_sub_explicit(&hedging->credit, KM_HEDGING_BUDGET, memory_order_relaxed) >=
        KM_HEDGING_BUDGET)
        return true;

    atomic_fetch_add_explicit(&hedging->credit, KM_HEDGING_BUDGET, memory_order_relaxed);
    return false;
}
