/* SPDX-License-Identifier: Apache-2.0
 *
 * How long replies take, and from when on one is late: later than 99 of 100 of its kind. A second
 * server is asked then, within a budget, so that servers that are all slow do not get twice the
 * work on top. Any thread, no locks; a lost update does no harm.
 */
#ifndef KM_COMMON_CLIENT_HEDGING_H
#define KM_COMMON_CLIENT_HEDGING_H

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#define KM_HEDGING_KINDS 64
#define KM_HEDGING_BUDGET                                                                       \
    32 /* one request in so many may be sent twice, with a reserve for the moment when a server \
          goes */

struct km_hedging {
    atomic_uint p99[KM_HEDGING_KINDS]; /* 1/1024 ms; 0: none seen yet */
    atomic_int credit;                 /* in 1/KM_HEDGING_BUDGET of a request */
};

void km_hedging_init(struct km_hedging *hedging);
/* A request was answered after `took_ms`. `kind`: any number that requests of like effort share. */
void km_hedging_record(struct km_hedging *hedging, unsigned kind, int64_t took_ms);
/* After how many ms a reply is late. Changes go through the log, which stands still when leaders
 * change: more servers would not help then. */
unsigned km_hedging_delay_ms(const struct km_hedging *hedging, unsigned kind, bool is_change);
/* Takes one second request out of the budget; false: it is spent. */
bool km_hedging_try_spend(struct km_hedging *hedging);

#endif
