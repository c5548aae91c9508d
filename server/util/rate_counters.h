/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts events against rates, separately for each identity and rule. A rate allows a burst of
 * `count` events, and after that `count` more for each period. A counter is discarded only after it
 * has drained, so no identity can reset another's. Any thread.
 */
#pragma once

#include "common/util/error.h"

#include <stdint.h>

struct km_rate_counters;

/* Names a counter. A rule whose rate has changed gets a new one. The strings are borrowed. */
struct km_rate {
    const char *who;
    const char *rule; /* at most KM_NAME_MAX bytes */
    uint64_t count;   /* not 0 */
    uint64_t period_ms;
};

/* Returns an empty set of counters, or NULL when out of memory. */
struct km_rate_counters *km_rate_counters_new(void);

/* Frees the counters. NULL is allowed. */
void km_rate_counters_free(struct km_rate_counters *counters);

/* Counts an event at `now_ms` (from km_now_ms). Errors, after which it is not counted: KM_ERR_BUSY
 * (it exceeds the rate), KM_ERR_NOMEM. */
enum km_err km_rate_count(struct km_rate_counters *counters, const struct km_rate *rate,
                          int64_t now_ms) KM_CHECKED;

/* Counts `n` events that have happened already, even beyond the rate, up to twice its count. They
 * are not counted if memory runs out. `n` is at most rate->count. */
void km_rate_add(struct km_rate_counters *counters, const struct km_rate *rate, uint64_t n,
                 int64_t now_ms);

/* Returns how many of the counted events have not drained yet. */
uint64_t km_rate_level(struct km_rate_counters *counters, const struct km_rate *rate,
                       int64_t now_ms);

/* Takes back `n` events, or as many as are still counted. `n` is at most rate->count. */
void km_rate_uncount(struct km_rate_counters *counters, const struct km_rate *rate, uint64_t n);
