/* SPDX-License-Identifier: Apache-2.0
 *
 * The entries of the trash, and their times.
 * Private to server/store; see state.h for the locking rules.
 */
#pragma once

#include "server/store/state/object.h"

/* Returns the sum of the time's jumps, modulo 2^64. Each stored erase_ms is relative to it, so that
 * a jump changes only one entry. */
uint64_t km_destruction_shift_ms(const struct km_state *state);

/* Returns the entry of the object `id` (borrowed), or NULL. */
const Kml__TrashEntry *km_trash_entry(const struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* Returns the record with this id (borrowed) if it is in the trash, or NULL. */
struct km_record *km_trash_find(const struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* Returns the cluster time at which the object of `entry` is due to be erased. */
uint64_t km_trash_due_ms(const struct km_state *state, const Kml__TrashEntry *entry);

/* True if this entry of a snapshot is well-formed. */
bool km_trash_entry_is_valid(const Kml__TrashEntry *entry);
