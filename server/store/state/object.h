/* SPDX-License-Identifier: Apache-2.0
 *
 * Objects: their records, indexes and counts.
 * Private to server/store; see state.h for the locking rules.
 */
#pragma once

#include "common/pkcs11/attr.h"
#include "server/store/state/token.h"

/* A stored object: the public view, the index links, and the serialized form. */
struct km_record {
    struct km_object object;
    atomic_uint refs;
    atomic_bool is_removed;
    bool has_cka_id : 1; /* bits, so that these fields share eight bytes with `refs` */
    bool has_label : 1;
    bool is_deleted : 1;     /* by CKA_KEYMOOT_DELETED_MS */
    bool is_kmip : 1;        /* it has CKA_KEYMOOT_KMIP */
    bool is_trashed : 1;     /* it has an entry in the table TRASH, and is in no token */
    bool is_short_lived : 1; /* as in that entry */
    bool is_used : 1;        /* likewise */
    uint8_t revocation;      /* CKA_KEYMOOT_REVOCATION, or 0 */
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

/* --- metadata.c --- */

/* The bytes of a packed message or field that have not been read yet. */
struct km_packed {
    const uint8_t *at;
    const uint8_t *end;
};

/* Reads the next attribute of packed metadata. Returns false at the end. */
bool km_packed_read_attr(struct km_packed *metadata, uint64_t *ret_type,
                         ProtobufCBinaryData *ret_value);

/* Metadata whose attributes point into the packed form. Unpacking those would take most of the time
 * of a restart. */
struct km_stored_metadata {
    Kml__Metadata *fields; /* all others */
    struct km_stored_attr {
        uint64_t type;
        ProtobufCBinaryData value;
    } attrs[KM_ATTRS_MAX];
    size_t n_attrs;
};

/* Reads `packed`, and checks that it is canonical and consistent. The caller frees
 * `ret->fields`, also after a failure. Errors: KM_ERR_VERSION (unknown fields), KM_ERR_CORRUPT. */
enum km_err km_metadata_read_stored(ProtobufCBinaryData packed, struct km_stored_metadata *ret,
                                    struct km_error *error) KM_CHECKED;

/* The size of an object for quotas, and the identity that it is charged to. `identity` is
 * borrowed from the record and is not NUL-terminated. */
struct km_charge {
    ProtobufCBinaryData identity;
    uint64_t bytes;
};

/* The record's charge. Its version does not affect it, so a full quota never prevents
 * restricting a key. */
struct km_charge km_record_charge(const struct km_record *record);

/* --- record.c --- */

/* Returns a record with a copy of `object`, for km_record_parse. The caller releases it with
 * km_object_unref(&record->object). */
struct km_record *km_record_alloc(const Kml__Object *object);

/* Validates the object and sets the record's fields from it. `*ret_instance` is the token instance
 * that its metadata names. Any thread. Errors: KM_ERR_VERSION (unknown fields), KM_ERR_CORRUPT. */
enum km_err km_record_parse(struct km_record *record, uint64_t *ret_instance,
                            struct km_error *error) KM_CHECKED;

/* Returns a new reference to the record's object, or NULL if `record` is NULL. */
const struct km_object *km_record_ref(const struct km_record *record);

/* Sets the log index at which the object was created. The record must not be in the store yet. */
void km_record_set_created(struct km_record *record, uint64_t index);

/* A copy of the record that counts against the quota of `identity`. The caller frees it. */
struct km_record *km_record_charged_to(const struct km_record *old, ProtobufCBinaryData identity);

/* Like km_record_alloc, but the record has no `bytes` and points into `old`. */
struct km_record *km_record_borrow(const struct km_record *old);

/* Returns the record whose `bytes` are this part of a snapshot. */
const struct km_record *km_record_of_part(const struct km_snapshot_part *part);

/* Marks a record that is no longer indexed as removed. Passes the store's reference to the queue
 * of km_store_take_removed, or releases it. */
void km_record_release(struct km_state *state, struct km_record *record);

/* Drops the records with this id that km_store_take_removed has not returned yet. */
void km_record_cancel_removal(struct km_state *state, const uint8_t id[KM_ID_LEN]);

/* The key of the CKA_ID and CKA_LABEL indexes. A search still compares the values themselves. */
uint64_t km_name_hash(const uint8_t *data, size_t len);

/* The order of km_state.objects. */
int km_record_cmp_id(const struct km_tree_node *a, const struct km_tree_node *b);

/* --- index.c --- */

/* Returns the record with this id (borrowed), or NULL if no token has it. */
struct km_record *km_record_find(const struct km_state *state, const uint8_t *id, size_t id_len);

/* Likewise, but also finds a record that is in the trash, or whose token was erased. */
struct km_record *km_record_find_any(const struct km_state *state, const uint8_t *id,
                                     size_t id_len);

/* Adds a record whose id is unused. Takes over the caller's reference. Here and below, `token` is
 * ignored for a record in the trash. */
void km_record_add(struct km_state *state, struct km_token_state *token, struct km_record *record);

/* A record for km_records_add. */
struct km_addition {
    struct km_token_state *token;
    struct km_record *record;
    uint64_t instance; /* of the token */
    uint64_t order;    /* internal */
};

/* Adds the record's hash to state->sum. */
void km_record_add_hash(struct km_state *state, const struct km_record *record);

/* The rest of km_record_add for `n` records; fast if they are sorted by id. Reorders `list`. */
void km_records_add(struct km_state *state, struct km_addition *list, size_t n);

/* Removes a record from all indexes and calls km_record_release. */
void km_record_drop(struct km_state *state, struct km_token_state *token, struct km_record *record);

/* True if a key in the token or in `pending` has the same CKA_LABEL or CKA_ID (`type`) as `record`,
 * or if very many other objects have it. Neither an empty CKA_ID nor the other half of a pair
 * counts, nor a stored key without CKA_PRIVATE if `only_private`. */
bool km_record_name_is_used(const struct km_state *state, const struct km_token_state *token,
                            const struct km_record *record, CK_ATTRIBUTE_TYPE type,
                            bool only_private, struct km_record *const *pending, size_t n_pending);

/* --- fingerprint.c --- */

/* Add a record to its token's fingerprint index, or remove it. No effect without a fingerprint. */
void km_fingerprint_index_add(struct km_token_state *token, struct km_record *record);
void km_fingerprint_index_remove(struct km_token_state *token, struct km_record *record);

/* Returns the key with this fingerprint that follows `last` (NULL: the first), or NULL. */
const struct km_record *km_fingerprint_next(const struct km_token_state *token,
                                            struct km_fingerprint fingerprint,
                                            const struct km_record *last);

/* As km_store_has_copy. */
bool km_fingerprint_has_copy(const struct km_token_state *token, const struct km_object *key);

/* Returns a public key with the fingerprint and label of `key` (borrowed), or NULL. Looks only at
 * the first KM_OBJECTS_PER_COMMAND copies. */
const struct km_record *km_fingerprint_public_key(const struct km_token_state *token,
                                                  const struct km_record *key);

/* km_store_locate_key for a caller that holds the lock. */
bool km_state_locate_key(const struct km_state *state, struct km_state_name name,
                         struct km_key_location *ret);

/* --- counts.c --- */

/* What is counted, and by which key. */
enum km_count {
    KM_COUNT_OBJECTS,           /* km_charge.identity */
    KM_COUNT_OBJECT_BYTES,      /* likewise */
    KM_COUNT_SHORT_LIVED,       /* likewise; the km_record_trash_cost of such records */
    KM_COUNT_SHORT_LIVED_TOTAL, /* the same without a key */
    KM_COUNT_USED,              /* these two are the same for records with is_used */
    KM_COUNT_USED_TOTAL,
    KM_COUNT_BUILTIN_SEALS,    /* no key */
    KM_COUNT_MASTER_KEY_SEALS, /* the master key's check value */
    KM_COUNT_KEY_SET_SEALS,    /* the set's number, as a uint32_t */
    KM_COUNT_HSM_ONLY_KEYS,    /* no key */
    KM_COUNT_HSM_ONLY_CREATED, /* their created_index, as a big-endian uint64_t */
    KM_COUNT_IDENTITIES,       /* the officer who revoked the name or a key; no key: nobody did */
    KM_COUNT_STATE_ENTRIES,    /* km_state_entry_key.set */
};

/* Returns a count. */
uint64_t km_count(const struct km_state *state, enum km_count kind, const void *key,
                  size_t key_len);

/* Update the counts for a record or table entry that enters (`delta` 1) or leaves (-1) the state.
 */
void km_count_record(struct km_state *state, const struct km_record *record, int delta);
void km_count_entry(struct km_state *state, enum km_table table, ProtobufCBinaryData key,
                    const void *value, int delta);

/* The counts of one of the two budgets for short-lived objects in the trash. */
struct km_trash_budget {
    enum km_count of_identity;
    enum km_count total;
};

/* Returns the budget for objects that were used, or that for the others. */
struct km_trash_budget km_trash_budget(bool is_used);

/* Returns how much of the budget for short-lived objects `record` takes in the trash, in bytes. */
uint64_t km_record_trash_cost(const struct km_record *record);

/* Frees all counts. */
void km_counts_free(struct km_state *state);

/* True if the objects that the command at `created_index` created can be restored after the loss of
 * every server. A public key thus counts only together with its private key. */
bool km_backup_covers(const struct km_state *state, uint64_t created_index);

/* Returns the created_index of the first native or adopted key that no confirmed backup of the HSM
 * vendor has, or 0. */
uint64_t km_backup_first_hsm_only(const struct km_state *state);

/* Begins to count keys_since_backup again after a backup; see km_store_continue_recount. */
void km_backup_begin_recount(struct km_state *state);
