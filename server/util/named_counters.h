/* SPDX-License-Identifier: Apache-2.0
 *
 * Counters for metrics whose label is a name that clients can choose, such as that of a token. The
 * number of names is limited, and so is the rate at which they change. Events for which there is no
 * room count under KM_OTHER_NAME. Any thread.
 */
#pragma once

#include "common/util/arena.h"
#include "common/util/identity.h"

#define KM_OTHER_NAME "other"
#define KM_COUNTERS_PER_NAME 32
#define KM_NAMES_MAX 200                 /* besides KM_OTHER_NAME */
#define KM_NAMES_PER_OWNER 32            /* so that one client cannot take them all */
#define KM_NAME_IDLE_MS (60 * 60 * 1000) /* after this time, a name may give way to a new one */

struct km_named_counts {
    char name[KM_WHO_MAX]; /* satisfies km_is_printable */
    uint64_t counts[KM_COUNTERS_PER_NAME];
};

struct km_named_counters;

/* Returns an empty table, or NULL when out of memory. */
struct km_named_counters *km_named_counters_new(void);

/* Frees the table. NULL is allowed. */
void km_named_counters_free(struct km_named_counters *counters);

/* Increments the counter `index` of `name`, which may contain any bytes; NULL stands for
 * KM_OTHER_NAME. A new name counts towards the share of `owner`, unless that is NULL. `now_ms` is
 * from km_now_ms. */
void km_named_counters_add(struct km_named_counters *counters, const char *name, const char *owner,
                           unsigned index, int64_t now_ms);

/* Returns a copy of all counts in `arena`, those of KM_OTHER_NAME first, and their number in
 * `*ret_n`. Returns NULL when out of memory. */
struct km_named_counts *km_named_counters_read(struct km_named_counters *counters,
                                               struct km_arena *arena, size_t *ret_n);
