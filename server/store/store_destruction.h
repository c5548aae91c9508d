/* SPDX-License-Identifier: Apache-2.0
 *
 * Objects that wait to be erased (docs/reference/keys.md). Such an object is unchanged, and has an
 * entry in the table DESTRUCTIONS. Removing that entry therefore restores it. Any thread.
 */
#pragma once

#include "common/wire/timers.h"
#include "server/store/store_table.h"

/* A leader writes a command at least once a minute. If more than this time lies between two
 * commands, the clocks have jumped or the cluster was down, and waiting periods do not count it. */
#define KM_TIME_STEP_MAX_MS (3u * 60 * 1000)

/* Returns the scheduled destruction of the object `id`. Its erase_ms is 0 if there is none, and
 * KM_ERASE_ON_HOLD_MS if it is on hold. The result contains no pointers. */
Kml__Destruction km_store_destruction(struct km_store *store, const uint8_t id[KM_ID_LEN]);

/* Stores the ids of up to `max` (not 0) objects that are due at `now_ms`. Returns their number. */
size_t km_store_due_destructions(struct km_store *store, uint64_t now_ms, uint8_t ret[][KM_ID_LEN],
                                 size_t max);
