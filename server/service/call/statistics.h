/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts the requests that this server has answered, for its metrics. Any thread.
 */
#pragma once

#include "common/net/samples.h"
#include "server/service/state/state.h"

struct km_call;
struct km_statistics;

/* Returns statistics that are all zero, or NULL when out of memory. */
struct km_statistics *km_statistics_new(void);

/* Frees the statistics. NULL is allowed. */
void km_statistics_free(struct km_statistics *statistics);

/* Counts a decoded call that has its final result. `op` is its index in dispatch.def. */
void km_statistics_count(struct km_statistics *statistics, const struct km_call *call, unsigned op);

/* How many keys and secrets `keymoot key list --noncompliant` lists, by reason. */
struct km_noncompliance {
    long long n_overdue;
    long long n_disallowed; /* the algorithm is not allowed, or was retired */
    long long n_retiring;
    uint64_t n_near_retirement; /* those of n_retiring that KM_HEALTH_RETIREMENT concerns */
};

/* Records the counts. A negative `n_overdue` means that this server knows none of them. */
void km_statistics_set_noncompliance(struct km_statistics *statistics,
                                     struct km_noncompliance counts);

/* Adds all metrics of this server to `samples`. Any thread. */
void km_service_collect_metrics(struct km_service *service, struct km_samples *samples);
