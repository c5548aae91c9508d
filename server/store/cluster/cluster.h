/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster-wide record: members, settings, the master key and key sets.
 * Private to server/store; see state/state.h for the locking rules.
 */
#pragma once

#include "server/store/state/state.h"

/* --- cluster.c --- */

/* Replaces state->cluster with a deep copy of `cluster`, which may point into the old record. Such
 * pointers are invalid afterwards. */
void km_cluster_put(struct km_state *state, const Kml__ClusterState *cluster);

/* --- members.c --- */

/* Clears the history id, the settings and the member keys, and sets the origin of the next history.
 * After a recovery the origin is the id of the history that it replaces. After a restore it is a
 * digest of the state, which is the same on all servers that restore the same backup. */
void km_history_end(struct km_state *state, bool is_recovery);

/* --- settings.c --- */

/* Returns the reason why `settings` are invalid, as a static string, or NULL. */
const char *km_settings_problem(const Kml__Settings *settings);

/* For km_members_preview: keeps the election timeout of `body` if it is the longest so far. */
void km_settings_preview(struct km_state *state, const Kml__SettingsChange *body);

/* --- master_key.c --- */

/* Returns the current generation of the MAC keys. */
uint32_t km_mac_generation(const struct km_state *state);

/* Drops all offers and reports, so that no key that was generated until now becomes current. */
void km_master_key_cancel_rotation(struct km_state *state);

/* Stops later backups from relying on the master key in an earlier one. */
void km_backup_forget_master_key(struct km_state *state);

/* Refuses and returns false unless `generation` is the current one. */
bool km_expect_mac_generation(const struct km_state *state, uint32_t generation,
                              struct km_outcome *ret);

/* Refuses and returns false if `object` is sealed under a master key other than the current one. */
bool km_expect_master_key(const struct km_state *state, const Kml__Object *object,
                          struct km_outcome *ret);

/* --- keyset.c --- */

/* See km_store_has_keyset_of. */
bool km_state_has_keyset_of(const struct km_state *state, const ProtobufCBinaryData *seal);
