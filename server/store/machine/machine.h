/* SPDX-License-Identifier: Apache-2.0
 *
 * Commands and snapshots.
 * Private to server/store; see state/state.h for the locking rules.
 */
#pragma once

#include "server/store/state/state.h"

/* --- command.c --- */

/* Decodes a packed command and checks that it can be applied at `feature_level` or any later
 * one. The caller frees `*ret`. Needs no lock. Errors: as km_store_check. */
enum km_err km_command_decode(const uint8_t *data, size_t len, uint32_t feature_level,
                              Kml__Command **ret, struct km_error *error) KM_CHECKED;

/* Applies a command that km_command_decode returned. The caller frees `*ret`. */
void km_command_apply(struct km_state *state, uint64_t index, const Kml__Command *command,
                      Kml__Result **ret);

/* --- restore.c --- */

/* Builds a new state, which the caller frees, from a whole snapshot in one part, or from the parts
 * of km_store_snapshot_parts, whose objects it borrows. Errors: as km_store_restore. */
enum km_err km_snapshot_decode(const struct km_snapshot_part *parts, size_t n,
                               struct km_state **ret) KM_CHECKED;
