/* SPDX-License-Identifier: Apache-2.0
 *
 * The store's internal data structures and functions. Private to server/store. Unless noted
 * otherwise, a function that changes the state needs the write lock, and any other the read
 * lock.
 *
 * The state machine aborts when it runs out of memory (km_xcalloc). A server that skipped a
 * change would diverge from the others permanently.
 */
#ifndef KM_STORE_STORE_STATE_H
#define KM_STORE_STORE_STATE_H

#include "common/pkcs11/cryptoki.h"
#include "server/store/store.h"
#include "server/store/store_identity.h"
#include "server/store/store_table.h"
#include "server/store/store_tree.h"

#include <openssl/evp.h>
#include <pthread.h>
#include <stdatomic.h>

#define KM_DIGEST_LEN 32
#define KM_VERIFIER_LEN 32
#define KM_ATTEMPT_LEN 16
#define KM_TOKENS_MAX 4096

/* How much of a long task one command does. A step is an object, a version or a session. */
#define KM_STEPS_PER_COMMAND 1024

/* The longest identity, in bytes without the terminating NUL. */
#define KM_STORE_IDENTITY_MAX (sizeof(((struct km_token *)0)->owner) - 1)

/* A sum modulo 2^256 of SHA-256 hashes. It is independent of order and can be updated
 * incrementally. */
struct km_sum {
    uint64_t word[4];
};

/* A stored object: the public view, the index links, and the serialized form. */
struct km_record {
    struct km_object object;
    atomic_uint refs;
    atomic_bool is_removed;
    bool has_cka_id;
    bool has_label;
    uint64_t cka_id_hash;
    uint64_t label_hash;
    uint64_t created_index;
    struct km_tree_node by_id;     /* in km_state.objects, and later in km_state.removed */
    struct km_tree_node by_class;  /* km_token_state.classes[] */
    struct km_tree_node by_cka_id; /* km_token_state.by_cka_id */
    struct km_tree_node by_label;
    struct km_tree_node by_fingerprint; /* km_token_state.by_fingerprint */
    ProtobufCBinaryData charged_to;     /* within `bytes`; see kml.Object */
    size_t len;
    uint8_t bytes[]; /* the object as one `objects` field of kml.Snapshot */
};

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
    uint64_t tombstone_set;
    struct km_class_index *classes;
    size_t n_classes;
    struct km_tree_node *by_cka_id;
    struct km_tree_node *by_label;
    struct km_tree_node *by_fingerprint;
};

/* The cached result of one request. */
struct km_client_result {
    uint64_t number;
    uint8_t hash[KM_DIGEST_LEN];
    bool has_session_half;
    uint64_t session_half_ms;
    size_t len;
    uint8_t packed[]; /* kml.Result */
};

/* The client sessions of one identity. */
struct km_client_group {
    struct km_tree_node node;
    struct km_tree_node *idle; /* the sessions, least recently used first */
    size_t n;
    size_t result_bytes; /* size of their cached results */
    char *identity;
};

/* A registered client (Raft dissertation 6.3). Unrelated to PKCS#11 sessions. */
struct km_client_session {
    struct km_tree_node by_session;
    struct km_tree_node by_idle;       /* ordered by (last_ms, session) */
    struct km_tree_node by_group_idle; /* the same within one identity */
    struct km_client_group *group;
    uint64_t session;
    uint64_t last_ms;
    uint64_t floor; /* request numbers up to this one are acknowledged or evicted */
    struct km_client_result **results; /* by number */
    size_t n;
    size_t cap;
    struct km_sum sum; /* of its record and results */
};

/* One of the tables in tables.def. */
struct km_table_state {
    struct km_tree_node *entries;
    size_t n;
    uint64_t version; /* see km_store_table_version; not replicated */
};

/* See km_store_continue_recount. */
struct km_recount {
    bool is_running;
    uint8_t next[KM_ID_LEN];
    uint64_t n; /* among the objects before `next` */
};

/* The whole state. km_store_restore replaces it. */
struct km_state {
    uint64_t index;
    uint64_t time_ms;
    uint64_t next_slot;
    uint32_t feature_level;
    Kml__ClusterState *cluster; /* never NULL; changed only by km_cluster_put */
    ProtobufCBinaryData cluster_packed;
    uint64_t cluster_version;
    struct km_table_state tables[KM_N_TABLES];
    struct km_tree_node *tokens;
    struct km_tree_node *slots;
    size_t n_tokens;
    struct km_tree_node *objects;
    size_t n_objects;
    struct km_tree_node *erased; /* token instances that still have objects (store_erasure.c) */
    struct km_tree_node *counts; /* derived (store_counts.c) */
    struct km_tree_node *usage;  /* by identity; derived from the objects (store_quota.c) */
    uint64_t object_bytes;       /* of all identities */
    uint64_t keys_since_backup;  /* derived from the objects (store_backup.c) */
    struct km_recount recount;
    const Kml__Command *command;  /* the one being applied, else NULL */
    struct km_tree_node *removed; /* queue for km_store_take_removed */
    bool tracks_removed;
    struct km_tree_node *clients;
    struct km_tree_node *idle;
    struct km_tree_node *groups;
    size_t n_clients;
    size_t n_session_halves; /* cached results that contain one */
    uint64_t obsolete_index; /* see km_store_obsolete_index; not replicated */
    struct km_sum sum;
    EVP_MD *sha256;
    EVP_MD_CTX *hash;
};

/* The output of a command handler, which becomes a kml.Result. The reason in `error` is cached
 * and hashed into the digest, so it must be identical on all servers. */
struct km_outcome {
    struct km_error error;
    uint8_t ids[KM_OBJECTS_PER_COMMAND][KM_ID_LEN];
    size_t n_ids;
    uint64_t session;
    uint32_t failed;
    ProtobufCBinaryData session_half; /* borrowed from the command */
};

/* --- store_state.c: memory, lifetime, digest --- */

/* Allocates `size` zeroed bytes, which the caller frees with free. Aborts on failure. */
void *km_xcalloc(size_t size);

/* Like realloc, but aborts on failure. */
void *km_xrealloc(void *old, size_t size);

/* Like strdup, but aborts on failure. */
char *km_xstrdup(const char *text);

/* A protobuf-c allocator that aborts on failure, so that a failed unpack always means malformed
 * input. It is compatible with the default allocator. */
extern ProtobufCAllocator km_xallocator;

/* Computes SHA-256. Aborts on failure. Any thread. */
void km_xsha256(const void *data, size_t len, uint8_t ret[KM_DIGEST_LEN]);

/* Returns an empty state, or NULL if out of memory. */
struct km_state *km_state_new(void);

/* Frees a state and releases its references to objects. Accepts NULL. */
void km_state_free(struct km_state *state);

/* Computes the digest of the whole state. */
void km_state_digest(const struct km_state *state, uint8_t ret[KM_DIGEST_LEN]);

/* Compute the hash of one record in state->hash. `kind` is a letter that identifies the type of
 * record. Byte strings and text are prefixed with their length. Event loop thread. */
void km_hash_begin(struct km_state *state, char kind);
void km_hash_u64(struct km_state *state, uint64_t value);
void km_hash_bytes(struct km_state *state, const void *data, size_t len);
void km_hash_text(struct km_state *state, const char *text);
struct km_sum km_hash_end(struct km_state *state);

/* Add `term` to `sum`, or subtract it, modulo 2^256. */
void km_sum_add(struct km_sum *sum, const struct km_sum *term);
void km_sum_sub(struct km_sum *sum, const struct km_sum *term);

/* True if `message` or a message inside it has fields that this program does not know. */
bool km_has_unknown_fields(const ProtobufCMessage *message);

/* Orders byte strings by length, then by content; the result is like that of memcmp. */
int km_bytes_cmp(ProtobufCBinaryData a, ProtobufCBinaryData b);

/* True if `text` has 1 to `len_max` bytes. */
bool km_text_fits(const char *text, size_t len_max);

/* --- store_identity.c --- */

/* Returns the record of the identity `who` (borrowed), or NULL. */
const Kml__Identity *km_identity_find(const struct km_state *state, const char *who);

/* As km_store_server_invitation, but the result is borrowed. */
const Kml__ServerInvitation *km_server_invitation_find(const struct km_state *state,
                                                       const Kml__Credential *credential);

/* True unless `invitation` is NULL, has expired, or is from an inviter who has been revoked. */
bool km_invitation_is_open(const struct km_state *state, const Kml__Invitation *invitation);

/* As km_store_standing. */
enum km_standing km_identity_standing(const struct km_state *state,
                                      const Kml__Credential *credential);

/* Returns the position in `record` for another key: its end, or that of a key that can be forgotten
 * without admitting anyone. Returns -1 if there is none. */
int km_identity_free_position(const Kml__Identity *record);

/* As km_store_is_sighting_new. */
bool km_identity_is_sighting_new(const struct km_state *state, const Kml__Sighting *sighting);

/* Refuses the current command, and returns false, if its actor has been revoked. */
bool km_identity_check_actor(const struct km_state *state, struct km_outcome *ret);

/* --- store_cluster.c --- */

/* Replaces state->cluster with a deep copy of `cluster`, which may point into the old record. Such
 * pointers are invalid afterwards. */
void km_cluster_put(struct km_state *state, const Kml__ClusterState *cluster);

/* --- store_table.c --- */

/* Returns the value of `key`, or NULL. It is borrowed until that entry changes. */
const void *km_table_get(const struct km_state *state, enum km_table table, const void *key,
                         size_t key_len);

/* Adds or replaces an entry. Copies `key` and `value`, which may point into the old entry. */
void km_table_put(struct km_state *state, enum km_table table, const void *key, size_t key_len,
                  const ProtobufCMessage *value);

/* Removes an entry if it exists. `key` may point into it. */
void km_table_remove(struct km_state *state, enum km_table table, const void *key, size_t key_len);

/* Removes all entries. */
void km_table_clear(struct km_state *state, enum km_table table);

/* Finds the first entry after `key` (or at it, if `is_inclusive`) whose key has the same length and
 * the same first `prefix_len` bytes. Copies that key to `key` and returns the value as km_table_get
 * does, or returns NULL. */
const void *km_table_seek(const struct km_state *state, enum km_table table, void *key,
                          size_t key_len, size_t prefix_len, bool is_inclusive);

/* Calls `visit` for each entry in order. It may replace or remove that entry, but no other. */
void km_table_each(const struct km_state *state, enum km_table table, km_table_visit_fn *visit,
                   void *arg);

/* Like km_table_each, but begins at the first key that is not less than `from`. */
void km_table_each_from(const struct km_state *state, enum km_table table, ProtobufCBinaryData from,
                        km_table_visit_fn *visit, void *arg);

/* Calls `put` for each entry of each table, in the order of a snapshot. */
void km_tables_encode(const struct km_state *state,
                      void (*put)(void *arg, const Kml__TableEntry *entry), void *arg);

/* Adds an entry from a snapshot. Errors: KM_ERR_CORRUPT, KM_ERR_VERSION. */
enum km_err km_tables_restore(struct km_state *state, const Kml__TableEntry *entry) KM_CHECKED;

/* Frees all entries without updating the digest. */
void km_tables_free(struct km_state *state);

/* --- store_policy.c --- */

/* km_store_policy_version for a caller that holds the lock. */
uint64_t km_state_policy_version(const struct km_state *state);

/* --- store_members.c --- */

/* Clears the history id, the settings and the member keys, and sets the origin of the next history.
 * After a recovery the origin is the id of the history that it replaces. After a restore it is a
 * digest of the state, which is the same on all servers that restore the same backup. */
void km_history_end(struct km_state *state, bool is_recovery);

/* --- store_settings.c --- */

/* Returns the reason why `settings` are invalid, as a static string, or NULL. */
const char *km_settings_problem(const Kml__Settings *settings);

/* For km_members_preview: keeps the election timeout of `body` if it is the longest so far. */
void km_settings_preview(struct km_state *state, const Kml__SettingsChange *body);

/* --- store_master_key.c --- */

/* Returns the current generation of the MAC keys. */
uint32_t km_mac_generation(const struct km_state *state);

/* Refuses and returns false unless `generation` is the current one. */
bool km_expect_mac_generation(const struct km_state *state, uint32_t generation,
                              struct km_outcome *ret);

/* Refuses and returns false if `object` is sealed under a master key other than the current one. */
bool km_expect_master_key(const struct km_state *state, const Kml__Object *object,
                          struct km_outcome *ret);

/* --- store_keyset.c --- */

/* See km_store_has_keyset_of. */
bool km_state_has_keyset_of(const struct km_state *state, const ProtobufCBinaryData *seal);

/* --- store_token.c --- */

/* Returns the token with this id (borrowed), or NULL. */
struct km_token_state *km_token_find(const struct km_state *state, const uint8_t *id,
                                     size_t id_len);

/* Returns the token after `token` in slot order, or NULL. If `token` is NULL, returns the first. */
const struct km_token_state *km_token_next(const struct km_state *state,
                                           const struct km_token_state *token);

/* Writes the token to its table. Every change of a field of kml.Token must end with this call. */
void km_token_save(struct km_state *state, struct km_token_state *token);

/* Increments the token's version, by which clients validate their caches, and saves the token. */
void km_token_note_change(struct km_state *state, struct km_token_state *token);

/* Decodes and indexes the entry `id` of a snapshot. Returns false if it is invalid. */
bool km_token_restore(struct km_state *state, ProtobufCBinaryData id, const Kml__Token *from);

/* Frees a token that is no longer in the state, but not its objects. Accepts NULL. */
void km_token_free(struct km_token_state *token);

/* Returns the token `id` if its instance is `instance`; else refuses and returns NULL. */
struct km_token_state *km_expect_token(const struct km_state *state, const ProtobufCBinaryData *id,
                                       uint64_t instance, struct km_outcome *ret);

/* --- store_pin.c --- */

/* Stores a new verifier of KM_VERIFIER_LEN bytes, made with the current MAC keys. */
void km_verifier_set(const struct km_state *state, struct km_stored_verifier *verifier,
                     ProtobufCBinaryData value);

/* Removes the failed attempts of all identities at both PINs. */
void km_pin_attempts_clear(struct km_state *state, const uint8_t token[KM_ID_LEN]);

/* True if this entry of a snapshot is well-formed. */
bool km_pin_attempts_are_valid(ProtobufCBinaryData key, const Kml__Attempts *attempts);

/* --- store_erasure.c --- */

/* Removes all objects and PIN attempts. Tombstones remain, since the keys may still exist in an
 * HSM. The caller then drops the token or increments its instance. */
void km_token_clear(struct km_state *state, struct km_token_state *token);

/* Returns the holder (borrowed) of the objects of an erased token instance, adding it if needed. */
struct km_token_state *km_erasure_get_or_add(struct km_state *state, const uint8_t token[KM_ID_LEN],
                                             uint64_t instance);

/* True if objects remain of an erased token that had the id or the label of `token`. */
bool km_erasure_is_pending(const struct km_state *state, const struct km_token *token);

/* Frees the next objects of erased tokens, if there are any. */
void km_erasure_continue(struct km_state *state);

/* --- store_counts.c --- */

/* What is counted, and by which key. */
enum km_count {
    KM_COUNT_BUILTIN_SEALS,    /* no key */
    KM_COUNT_MASTER_KEY_SEALS, /* the master key's check value */
    KM_COUNT_KEY_SET_SEALS,    /* the set's number, as a uint32_t */
    KM_COUNT_IDENTITIES,       /* the officer who revoked the name or a key; no key: nobody did */
    KM_COUNT_TOMBSTONES,       /* km_tombstone_key.set */
};

/* Returns a count. */
uint64_t km_count(const struct km_state *state, enum km_count kind, const void *key,
                  size_t key_len);

/* Update the counts for a record or table entry that enters (`delta` 1) or leaves (-1) the state.
 */
void km_count_record(struct km_state *state, const struct km_record *record, int delta);
void km_count_entry(struct km_state *state, enum km_table table, ProtobufCBinaryData key,
                    const void *value, int delta);

/* Frees all counts. */
void km_counts_free(struct km_state *state);

/* --- store_metadata.c --- */

/* The bytes of a packed message or field that have not been read yet. */
struct km_packed {
    const uint8_t *at;
    const uint8_t *end;
};

/* Reads the next attribute of packed metadata. Returns false at the end. */
bool km_packed_read_attr(struct km_packed *metadata, uint64_t *ret_type,
                         struct km_packed *ret_value);

/* Checks that `metadata`, which was unpacked from `packed`, is canonical and fits a token object.
 * Errors: KM_ERR_CORRUPT. */
enum km_err km_metadata_check_stored(const Kml__Metadata *metadata,
                                     const ProtobufCBinaryData *packed,
                                     struct km_error *error) KM_CHECKED;

/* The size of an object for quotas, and the identity that it is charged to. `identity` is
 * borrowed from the record and is not NUL-terminated. */
struct km_charge {
    ProtobufCBinaryData identity;
    uint64_t bytes;
};

/* The record's charge. Its version and key state do not affect it, so a full quota never prevents
 * restricting or revoking a key. */
struct km_charge km_record_charge(const struct km_record *record);

/* --- store_record.c --- */

/* Validates `object` and creates a record from it. `*ret_instance` is the token instance that
 * its metadata names. The caller releases the record with km_object_unref(&(*ret)->object).
 * Errors: KM_ERR_VERSION (unknown fields in the metadata), KM_ERR_CORRUPT. */
enum km_err km_record_new(const Kml__Object *object, struct km_record **ret, uint64_t *ret_instance,
                          struct km_error *error) KM_CHECKED;

/* Sets the log index at which the object was created. The record must not be in the store yet. */
void km_record_set_created(struct km_record *record, uint64_t index);

/* True for NULL, which means active, and for every defined state other than active. */
bool km_status_is_valid(const Kml__KeyStatus *status);

/* Returns a copy of the record with another key state. The caller releases it. */
struct km_record *km_record_with_status(const struct km_record *record,
                                        const Kml__KeyStatus *status);

/* A copy of the record that counts against the quota of `identity`. The caller frees it. */
struct km_record *km_record_charged_to(const struct km_record *record,
                                       ProtobufCBinaryData identity);

/* Marks a record that is no longer indexed as removed. Passes the store's reference to the queue
 * of km_store_take_removed, or releases it. */
void km_record_release(struct km_state *state, struct km_record *record);

/* Drops the records with this id that km_store_take_removed has not returned yet. */
void km_record_cancel_removal(struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* --- store_index.c --- */

/* The key of the CKA_ID and CKA_LABEL indexes. A search still compares the values themselves. */
uint64_t km_name_hash(const uint8_t *data, size_t len);

/* Returns the record with this id (borrowed), or NULL if there is none or its token was erased. */
struct km_record *km_record_find(const struct km_state *state, const uint8_t *id, size_t id_len);

/* Adds a record whose id is unused. Takes over the caller's reference. */
void km_record_add(struct km_state *state, struct km_token_state *token, struct km_record *record);

/* Removes a record from all indexes and calls km_record_release. */
void km_record_drop(struct km_state *state, struct km_token_state *token, struct km_record *record);

/* True if a key in the token or in `pending` has the same CKA_LABEL or CKA_ID (`type`) as `record`,
 * or if very many other objects have it. Neither an empty CKA_ID nor the other half of a pair
 * counts. */
bool km_record_name_is_used(const struct km_state *state, const struct km_token_state *token,
                            const struct km_record *record, CK_ATTRIBUTE_TYPE type,
                            struct km_record *const *pending, size_t n_pending);

/* The order of km_state.objects. */
int km_record_cmp_id(const struct km_tree_node *a, const struct km_tree_node *b);

/* --- store_backup.c --- */

/* Adds `delta` (1 or -1) to keys_since_backup if `record` has a secret that the last backup lacks.
 */
void km_backup_count(struct km_state *state, const struct km_record *record, int delta);

/* Recomputes state->keys_since_backup. Visits every object. */
void km_backup_recount(struct km_state *state);

/* Dates the last backup at the store's time if a fast clock has dated it later, so that it ages. */
void km_backup_limit_time(struct km_state *state);

/* --- store_series.c, store_version.c --- */

/* Returns the series with this id (borrowed until it changes), or NULL. */
const Kml__Series *km_series_find(const struct km_state *state, const uint8_t *id, size_t id_len);

/* True if the object `id` belongs to the current version of a series. */
bool km_series_is_current(const struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* Returns true if `n` new records can be added as `version`; else refuses. */
bool km_series_check_version(const struct km_state *state, const Kml__NewVersion *version,
                             struct km_record *const *records, size_t n, struct km_outcome *ret);

/* Records a change of a whole key's state: in is_suspended, and in a tombstone of `token`. A
 * version that is restored later gets `status` if it was made before `since_ms`, and is suspended
 * otherwise. */
void km_series_set_status(struct km_state *state, struct km_token_state *token,
                          ProtobufCBinaryData id, Kml__KeyStatus status, uint64_t since_ms);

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

/* Removes destroyed objects from their series, if they have one, and removes a series that has no
 * objects left. */
void km_series_remove_objects(struct km_state *state, const ProtobufCBinaryData *ids, size_t n);

/* Removes the whole series of the object `id`, if it has one. Returns its number of versions. */
size_t km_series_erase(struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* Begins to activate the versions that have waited for the last backup. */
void km_series_note_backup(struct km_state *state);

/* Continues km_series_note_backup, if that has not reached the last series yet. */
void km_series_continue_activation(struct km_state *state);

/* --- store_destruction.c --- */

/* True if one of the `n` objects waits to be erased. */
bool km_destruction_is_scheduled(const struct km_state *state, const ProtobufCBinaryData *ids,
                                 size_t n);

/* Call this before the cluster time becomes `time_ms`. If that is a jump, or the first time after a
 * restore, it moves the scheduled destructions along. */
void km_destructions_note_time(struct km_state *state, uint64_t time_ms);

/* Stops all waiting periods. The objects stay disabled. */
void km_destructions_hold(struct km_state *state);

/* --- store_fingerprint.c --- */

/* Add a record to its token's fingerprint index, or remove it. No effect without a fingerprint. */
void km_fingerprint_index_add(struct km_token_state *token, struct km_record *record);
void km_fingerprint_index_remove(struct km_token_state *token, struct km_record *record);

/* True if `a` restricts a key more than `b`. */
bool km_status_is_stricter(const Kml__KeyStatus *a, const Kml__KeyStatus *b);

/* True if the token has a key with this fingerprint, even a public one. */
bool km_fingerprint_has_key(const struct km_token_state *token, struct km_fingerprint fingerprint);

/* As km_store_has_copy. */
bool km_fingerprint_has_copy(const struct km_token_state *token, const struct km_object *key);

/* Returns a public key with the fingerprint and label of `key` (borrowed), or NULL. Looks only at
 * the first KM_OBJECTS_PER_COMMAND copies. */
const struct km_record *km_fingerprint_public_key(const struct km_token_state *token,
                                                  const struct km_record *key);

/* Returns the most restrictive state among the token's keys and tombstones with this
 * fingerprint, or active if there are none. */
Kml__KeyStatus km_fingerprint_status(const struct km_state *state,
                                     const struct km_token_state *token,
                                     struct km_fingerprint fingerprint);

/* km_store_locate_key for a caller that holds the lock. */
bool km_state_locate_key(const struct km_state *state, struct km_fingerprint fingerprint,
                         struct km_key_location *ret);

/* --- store_tombstone.c --- */

struct km_tombstone_key {
    uint64_t set;                            /* big-endian */
    uint8_t fingerprint[KM_FINGERPRINT_LEN]; /* see also km_tombstone_name and km_series_status */
};

#define KM_TOMBSTONE_SET_LEN offsetof(struct km_tombstone_key, fingerprint)

/* Returns the token's tombstone for this fingerprint (borrowed until it changes), or NULL. */
const Kml__KeyStatus *km_tombstone_find(const struct km_state *state,
                                        const struct km_token_state *token,
                                        struct km_fingerprint fingerprint);

/* Sets the tombstone for `fingerprint`, which is not empty. The active state removes it. */
void km_tombstone_put(struct km_state *state, struct km_token_state *token,
                      struct km_fingerprint fingerprint, const Kml__KeyStatus *status);

/* Returns the number of tombstones in a set. */
uint64_t km_tombstones_count(const struct km_state *state, uint64_t set);

/* Returns true if one command can give `token` the tombstones of `label`; else refuses. */
bool km_tombstones_check_label(const struct km_state *state, const struct km_token_state *token,
                               const char *label, struct km_outcome *ret);

/* Keeps the tombstones of a token that is being deleted under its label. */
void km_tombstones_set_aside(struct km_state *state, struct km_token_state *token);

/* Moves the tombstones of a deleted token with the same label to `token`, which has no objects.
 * The caller then saves the token. */
void km_tombstones_inherit(struct km_state *state, struct km_token_state *token);

/* Returns true, and fills `ret`, if a deleted token has left a tombstone for `fingerprint`. */
bool km_tombstones_locate_deleted(const struct km_state *state, struct km_fingerprint fingerprint,
                                  struct km_key_location *ret);

/* --- store_quota.c --- */

/* Counts a record that enters the state. */
void km_usage_add(struct km_state *state, const struct km_record *record);

/* Reverses km_usage_add. */
void km_usage_remove(struct km_state *state, const struct km_record *record);

/* Frees all counters. */
void km_usage_free_all(struct km_state *state);

/* Returns true if the current command's quota allows `owner` another token, which `officer` ("":
 * none) creates; else refuses. */
bool km_quota_allows_token(const struct km_state *state, const char *owner, const char *officer,
                           struct km_outcome *ret);

/* Returns true if the current command's quota allows `body` to give the token a tombstone for
 * `fingerprint`; else refuses. */
bool km_quota_allows_tombstone(const struct km_state *state, const struct km_token_state *token,
                               struct km_fingerprint fingerprint, const Kml__KeyState *body,
                               struct km_outcome *ret);

/* Returns true if the current command's quota allows storing `n` records in place of `old` (may
 * be NULL); else refuses. Leaves the state unchanged. */
bool km_quota_allows_objects(struct km_state *state, struct km_record *const *records, size_t n,
                             const struct km_record *old, struct km_outcome *ret);

/* --- store_client.c --- */

enum km_request_status { KM_CLIENT_NEW, KM_CLIENT_DONE, KM_CLIENT_REFUSED };

/* Returns the session (borrowed), or NULL. */
struct km_client_session *km_client_find(const struct km_state *state, uint64_t session);

/* Decides whether request `number` of `session` is new, is a retry whose cached result is
 * `*ret_result` (borrowed), or is refused for the reason in `error`. */
enum km_request_status km_client_classify(const struct km_state *state, uint64_t session,
                                          uint64_t number, const char *identity,
                                          const uint8_t *hash, size_t hash_len,
                                          struct km_client_result **ret_result,
                                          struct km_error *error);

/* Registers a session for `identity`, evicting another one if a limit is reached. */
struct km_client_session *km_client_add(struct km_state *state, uint64_t session,
                                        const char *identity);

/* Removes and frees a session with its cached results. */
void km_client_drop(struct km_state *state, struct km_client_session *client);

/* Marks the session as used now, and discards its results up to number `acked`. */
void km_client_touch(struct km_state *state, struct km_client_session *client, uint64_t acked);

/* Caches a copy of `result`. If the window is full, evicts the result with the lowest number. */
void km_client_cache_result(struct km_state *state, struct km_client_session *client,
                            uint64_t number, const uint8_t *hash, const Kml__Result *result);

/* Replaces each cached result whose session half is at least `age_ms` old with a refusal. */
void km_client_expire_session_halves(struct km_state *state, uint64_t age_ms);

/* After the cluster time was set back, limits the sessions' last-use times to the new time. */
void km_client_rewind(struct km_state *state);

/* Evicts the identity's least recently used sessions until its cached results fit
 * KM_RESULT_BYTES_PER_IDENTITY. */
void km_client_trim(struct km_state *state, const char *identity);

/* Removes a bounded number of the sessions that have been idle for over KM_CLIENT_TTL_MS. */
void km_client_expire(struct km_state *state);

/* Adds a session from a snapshot. Returns false if it is invalid. */
bool km_client_restore(struct km_state *state, const Kml__Client *client);

/* Frees all sessions without updating the digest. */
void km_client_free_all(struct km_state *state);

/* --- command.c, and the handlers --- */

/* One handler per row of command.def. It returns false if it refused the command, with the
 * reason in `ret`. It cannot fail in any other way. */
#define KM_COMMAND(NAME, member, type, level) \
    bool km_apply_##member(struct km_state *state, const Kml__##type *body, struct km_outcome *ret);
#include "server/store/command.def"
#undef KM_COMMAND

/* Decodes a packed command and checks that it can be applied at `feature_level` or any later
 * one. The caller frees `*ret`. Needs no lock. Errors: as km_store_check. */
enum km_err km_command_decode(const uint8_t *data, size_t len, uint32_t feature_level,
                              Kml__Command **ret, struct km_error *error) KM_CHECKED;

/* Applies a command that km_command_decode returned. The caller frees `*ret`. */
void km_command_apply(struct km_state *state, uint64_t index, const Kml__Command *command,
                      Kml__Result **ret);

/* Refuses the command with `rv` and a formatted reason, and returns false. */
bool km_refuse(struct km_outcome *outcome, uint64_t rv, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Appends an id to the result. There is room for KM_OBJECTS_PER_COMMAND. */
void km_outcome_add_id(struct km_outcome *outcome, const uint8_t id[KM_ID_LEN]);

/* --- store_snapshot.c, store_restore.c --- */

/* Implements km_store_snapshot_parts. Errors: KM_ERR_NOMEM. */
enum km_err km_snapshot_encode(struct km_state *state, struct km_snapshot_part **ret,
                               size_t *ret_n) KM_CHECKED;

/* Builds a new state, which the caller frees, from a snapshot. Errors: as km_store_restore. */
enum km_err km_snapshot_decode(const uint8_t *data, size_t len, struct km_state **ret) KM_CHECKED;

/* --- store.c --- */

struct km_store {
    pthread_rwlock_t lock; /* prefers writers, so that readers cannot starve the event loop */
    struct km_state *state;

    /* Copies of fields of `state`, for lock-free readers. */
    _Atomic uint64_t index;
    _Atomic uint64_t time_ms;
    _Atomic uint64_t next_slot;
    _Atomic uint32_t feature_level;
    _Atomic uint64_t cluster_version;
    _Atomic uint32_t mac_generation;
    _Atomic uint64_t table_versions[KM_N_TABLES];
    void (*on_removed)(void *arg); /* protected by `lock`, like its argument */
    void *on_removed_arg;
};

#endif
