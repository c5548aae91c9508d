/* SPDX-License-Identifier: Apache-2.0
 *
 * The exact times at which this server last used objects, in a table of fixed size. Any thread.
 */
#pragma once

#include "server/store/store.h"

struct km_use_times;

/* What one server knows about the uses of an object. Both are cluster times. */
struct km_use_time {
    uint64_t last_ms;        /* 0: none is known */
    uint64_t known_since_ms; /* earlier uses may have been forgotten */
};

/* Returns an empty table, or NULL when out of memory. */
struct km_use_times *km_use_times_new(void);

/* Frees the table. NULL is allowed. */
void km_use_times_free(struct km_use_times *times);

/* Notes a use of the object `id`. This can displace the oldest use of some other object. */
void km_use_times_note(struct km_use_times *times, const uint8_t id[KM_ID_LEN], uint64_t now_ms);

/* Returns the last use of `id`. `known_since_ms` is 0 unless a use may have been displaced. */
struct km_use_time km_use_times_get(struct km_use_times *times, const uint8_t id[KM_ID_LEN]);
