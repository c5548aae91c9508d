/* SPDX-License-Identifier: Apache-2.0
 *
 * PINs, quotas, and the versions, states, backups and destruction of keys and secrets.
 * Private to server/store; see state/state.h for the locking rules.
 */
#pragma once

#include "server/store/state/object.h"

/* --- series.c --- */

/* Returns the series with this id (borrowed until it changes), or NULL. */
const Kml__Series *km_series_find(const struct km_state *state, const uint8_t *id, size_t id_len);

/* Likewise for the series that contains the object `id`, or else has that id. */
const Kml__Series *km_series_of(const struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* True if the object `id` belongs to the current version of a series. */
bool km_series_is_current(const struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* As km_store_version_holder, but the result is borrowed. */
const struct km_record *km_series_holder(const struct km_state *state, const Kml__Series *series,
                                         const Kml__SeriesVersion *version);

/* Returns the entry of the table USED_NUMBERS for the name of `series` (borrowed), or NULL. */
const Kml__Series *km_series_used_numbers(const struct km_state *state, const Kml__Series *series);

/* As km_secret_state_name, given the km_name_hash of the secret's name. */
struct km_state_name km_secret_state_name_of_hash(const char *token_label, uint64_t label_hash);

/* Returns the state name of the series `id`, of which `record` (or NULL) is a version. */
struct km_state_name km_whole_key_state_name(const struct km_token_state *token,
                                             ProtobufCBinaryData id,
                                             const struct km_record *record);

/* Stores `series`, or removes it if it lists no object. Frees the argument, which is a copy from
 * km_xmessage_dup. */
void km_series_put(struct km_state *state, Kml__Series *series);

/* Removes destroyed objects from their series, if they have one, and removes a series that has no
 * objects left. */
void km_series_remove_objects(struct km_state *state, const ProtobufCBinaryData *ids, size_t n);

/* Removes the whole series of the object `id`, if it has one. Returns its number of versions. */
size_t km_series_erase(struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* --- version.c --- */

/* Returns true if `n` new records can be added as `version`; else refuses. */
bool km_series_check_version(const struct km_state *state, const Kml__NewVersion *version,
                             struct km_record *const *records, size_t n, struct km_outcome *ret);

/* Checks that the new `records` of `body` fit into their series, which need not exist. */
bool km_series_check_restorations(const struct km_state *state, const Kml__ObjectCreate *body,
                                  struct km_record *const *records, struct km_outcome *ret);

/* Returns the state that changes of the whole key would have given the version `record`, had it not
 * been destroyed before them. */
Kml__KeyStatus km_series_status(const struct km_state *state, const struct km_token_state *token,
                                const struct km_record *record,
                                const Kml__Restoration *restoration);

/* Puts an object that was just restored into its series, unless it needs none. */
void km_series_restore(struct km_state *state, const Kml__Restoration *restoration);

/* Adds the version that km_series_check_version has accepted. */
void km_series_add_version(struct km_state *state, const Kml__NewVersion *version,
                           struct km_record *const *records, size_t n);

/* Begins to activate the versions that have waited until they are backed up. */
void km_series_note_backup(struct km_state *state);

/* Call this after a change that may have revoked, deleted or destroyed the current version of the
 * series that km_series_of finds for `id`. It ends the optional waits of the later versions. */
void km_series_release_successors(struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* Continues km_series_note_backup, if that has not reached the last series yet. */
void km_series_continue_activation(struct km_state *state);

/* --- backup.c --- */

/* On reaching feature level 2: stops counting what level 1 only assumed to be backed up. */
void km_backup_drop_assumptions(struct km_state *state);

/* --- promotions.c --- */

/* Notes that the command being applied replaces `former` as the current version of `series`. */
void km_promotions_add(struct km_state *state, const uint8_t series[KM_ID_LEN], uint32_t former);

/* --- destruction.c --- */

/* True if one of the `n` objects waits to be erased. */
bool km_destruction_is_scheduled(const struct km_state *state, const ProtobufCBinaryData *ids,
                                 size_t n);

/* Returns the erase_ms of km_store_destruction. */
uint64_t km_destruction_erase_ms(const struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* Call this before the cluster time becomes `time_ms`. If that is a jump, or the first time after a
 * restore, it moves the scheduled destructions along. */
void km_destructions_note_time(struct km_state *state, uint64_t time_ms);

/* Stops the waiting periods of classes, whose objects stay disabled. Those in the trash begin
 * again. */
void km_destructions_hold(struct km_state *state);

/* --- pin.c --- */

/* Stores a new verifier of KM_VERIFIER_LEN bytes, made with the current MAC keys. */
void km_verifier_set(const struct km_state *state, struct km_stored_verifier *verifier,
                     ProtobufCBinaryData value);

/* Removes the failed attempts of all identities at both PINs. */
void km_pin_attempts_clear(struct km_state *state, const uint8_t token[KM_ID_LEN]);

/* True if this entry of a snapshot is well-formed. */
bool km_pin_attempts_are_valid(ProtobufCBinaryData key, const Kml__Attempts *attempts);

/* --- erasure.c --- */

/* Removes all PIN attempts and objects, which stay in the trash for `undo_ms` unless they are among
 * `erased_ids` (see kml.TokenDelete). State entries remain, since the keys may return. The caller
 * then drops the token or increments its instance. */
void km_token_clear(struct km_state *state, struct km_token_state *token, uint64_t undo_ms,
                    ProtobufCBinaryData erased_ids);

/* Returns the holder (borrowed) of the objects of an erased token instance, adding it if needed. */
struct km_token_state *km_erasure_get_or_add(struct km_state *state, const uint8_t token[KM_ID_LEN],
                                             uint64_t instance);

/* True if objects remain of an erased token that had the id or the label of `token`. */
bool km_erasure_is_pending(const struct km_state *state, const struct km_token *token);

/* Frees the next objects of erased tokens, if there are any. */
void km_erasure_continue(struct km_state *state);

/* --- key_status.c --- */

/* km_store_key_state for a caller that holds the lock. */
struct km_key_state km_key_state(const struct km_state *state, const struct km_object *object);

/* --- absent_state.c --- */

/* Call this before `record` is erased. It keeps a KMIP client's revocation of the key. */
void km_absent_state_note_erasure(struct km_state *state, const struct km_record *record);

/* Keeps a state that a restore has lost, unless it is malformed or a token has the object. */
void km_absent_state_add(struct km_state *state, const Kml__ObjectStatus *lost);

/* Returns the state that `record` must at least have when it returns to a token. */
Kml__KeyStatus km_absent_status(const struct km_state *state, const struct km_record *record);

/* Call this once the object `id` has returned. */
void km_absent_state_remove(struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* True if this entry of a snapshot is well-formed. */
bool km_absent_state_is_valid(ProtobufCBinaryData key, const Kml__AbsentState *entry);

/* --- quota.c --- */

/* Returns true if the current command's quota allows `owner` another token, which `officer` ("":
 * none) creates; else refuses. */
bool km_quota_allows_token(const struct km_state *state, const char *owner, const char *officer,
                           struct km_outcome *ret);

/* Returns true if the current command's quota allows `body` to give the token a state entry for
 * `name`; else refuses. */
bool km_quota_allows_state_entry(const struct km_state *state, const struct km_token_state *token,
                                 struct km_state_name name, const Kml__KeyState *body,
                                 struct km_outcome *ret);

/* Returns true if the current command's quota allows storing `n` records in place of `old` (may
 * be NULL); else refuses. Leaves the state unchanged. */
bool km_quota_allows_objects(const struct km_state *state, struct km_record *const *records,
                             size_t n, const struct km_record *old, struct km_outcome *ret);

/* --- backup.c --- */

/* Dates the last backup at the store's time if a fast clock has dated it later, so that it ages. */
void km_backup_limit_time(struct km_state *state);
