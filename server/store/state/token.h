/* SPDX-License-Identifier: Apache-2.0
 *
 * Tokens and their state entries.
 * Private to server/store; see state.h for the locking rules.
 */
#pragma once

#include "server/store/state/state.h"

/* The objects of one class in a token, ordered by id. */
struct km_class_index {
    uint64_t class;
    struct km_tree_node *objects;
    size_t n;
};

/* A decoded entry of the table TOKENS, with the indexes of its objects. */
struct km_token_state {
    struct km_tree_node by_id;
    struct km_tree_node by_slot;
    struct km_token token;
    uint64_t entry_set;
    struct km_class_index *classes;
    size_t n_classes;
    struct km_tree_node *by_cka_id;
    struct km_tree_node *by_label;
    struct km_tree_node *by_fingerprint;
};

/* --- token.c --- */

/* Returns the token with this id (borrowed), or NULL. */
struct km_token_state *km_token_find(const struct km_state *state, const uint8_t *id,
                                     size_t id_len);

/* Returns the token after `token` in slot order, or NULL. If `token` is NULL, returns the first. */
const struct km_token_state *km_token_next(const struct km_state *state,
                                           const struct km_token_state *token);

/* Indexes a new token, which the state then owns. The caller saves it. */
void km_token_add(struct km_state *state, struct km_token_state *token);

/* Removes and frees a token that has no objects. */
void km_token_drop(struct km_state *state, struct km_token_state *token);

/* Writes the token to its table. Every change of a field of kml.Token must end with this call. */
void km_token_save(struct km_state *state, struct km_token_state *token);

/* True if km_token_save would change nothing. */
bool km_token_is_saved(const struct km_state *state, const struct km_token_state *token);

/* Increments the token's version, by which clients validate their caches, and saves the token. */
void km_token_note_change(struct km_state *state, struct km_token_state *token);

/* Decodes and indexes the entry `id` of a snapshot. Returns false if it is invalid. */
bool km_token_restore(struct km_state *state, ProtobufCBinaryData id, const Kml__Token *from);

/* Frees a token that is no longer in the state, but not its objects. */
void km_token_free(struct km_token_state *token);

/* Returns the token `id` if its instance is `instance`; else refuses and returns NULL. */
struct km_token_state *km_expect_token(const struct km_state *state, const ProtobufCBinaryData *id,
                                       uint64_t instance, struct km_outcome *ret);

/* --- state_entry.c --- */

struct km_state_entry_key {
    uint64_t set; /* big-endian */
    struct km_state_name name;
} __attribute__((packed));

#define KM_ENTRY_SET_LEN offsetof(struct km_state_entry_key, name)

/* True for NULL, which means active, and for every defined state other than active. */
bool km_status_is_valid(const Kml__KeyStatus *status);

/* Returns the more restrictive of two states. It allows processing only if both do. */
Kml__KeyStatus km_status_tighten(Kml__KeyStatus a, Kml__KeyStatus b);

/* Returns the state under `name`: active if there is no entry, and suspended if `token` is NULL. */
Kml__KeyStatus km_state_entry_get(const struct km_state *state, const struct km_token_state *token,
                                  struct km_state_name name);

/* As km_store_value_status. */
Kml__KeyStatus km_state_entry_of_value(const struct km_state *state,
                                       const struct km_token_state *token,
                                       struct km_fingerprint fingerprint);

/* Sets the state entry for `name`, which is not empty. The active state removes it. */
void km_state_entry_put(struct km_state *state, struct km_token_state *token,
                        struct km_state_name name, const Kml__KeyStatus *status);

/* Returns the number of state entries in a set. */
uint64_t km_state_entries_count(const struct km_state *state, uint64_t set);

/* Returns true if one command can give `token` the state entries of `label`; else refuses. */
bool km_state_entries_check_label(const struct km_state *state, const struct km_token_state *token,
                                  const char *label, struct km_outcome *ret);

/* Keeps the state entries of a token that is being deleted under its label. */
void km_state_entries_set_aside(struct km_state *state, struct km_token_state *token);

/* Moves the state entries of a deleted token with the same label to `token`, which has no objects.
 * The caller then saves the token. */
void km_state_entries_inherit(struct km_state *state, struct km_token_state *token);

/* Returns true, and fills `ret`, if a deleted token has left a state entry for `name`. */
bool km_state_entries_locate_deleted(const struct km_state *state, struct km_state_name name,
                                     struct km_key_location *ret);
