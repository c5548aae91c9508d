/* SPDX-License-Identifier: Apache-2.0
 *
 * The store's state, its digest and its tables. The other headers of this directory declare the
 * indexes that are built on these. All are private to server/store. Unless noted otherwise, a
 * function that changes the state needs the write lock, and any other the read lock.
 *
 * The state machine aborts when it runs out of memory (km_xcalloc). A server that skipped a
 * change would diverge from the others permanently.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "server/store/store.h"
#include "server/store/store_table.h"
#include "server/store/state/tree.h"

#include <openssl/types.h>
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

/* The latest changes of a current version, in a ring. See km_store_former_version. */
struct km_promotions {
    struct km_promotion {
        uint64_t index;
        uint8_t series[KM_ID_LEN];
        uint32_t former; /* the version that was current before */
    } ring[4096];
    size_t n; /* including those that were overwritten */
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
    struct km_tree_node *erased; /* token instances that still have objects (keys/erasure.c) */
    struct km_tree_node *counts; /* derived (counts.c) */
    uint64_t object_bytes;       /* of all identities */
    uint64_t keys_since_backup;  /* derived from the objects (counts.c) */
    struct km_recount recount;
    const Kml__Command *command;  /* the one being applied, else NULL */
    struct km_tree_node *removed; /* queue for km_store_take_removed */
    bool tracks_removed;
    struct km_tree_node *clients;
    struct km_tree_node *idle;
    struct km_tree_node *groups;
    size_t n_clients;
    size_t n_session_halves;       /* cached results that contain one */
    uint64_t obsolete_index;       /* see km_store_obsolete_index; not replicated */
    uint64_t series_indexes[1024]; /* see km_version.changed_index; not replicated */

    struct km_promotions promotions; /* not replicated */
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
    bool is_name_taken;
    ProtobufCBinaryData session_half; /* borrowed from the command */
    struct km_trial *trial;           /* if set, the handler returns before it changes anything */
};

/* --- helpers.c --- */

/* Allocates `size` zeroed bytes, which the caller frees with free. Aborts on failure. */
void *km_xcalloc(size_t size);

/* Like realloc, but aborts on failure. */
void *km_xrealloc(void *old, size_t size);

/* Like strdup, but aborts on failure. */
char *km_xstrdup(const char *text);

/* Copies `len` bytes for a message that km_xallocator frees. Aborts on failure. */
ProtobufCBinaryData km_xbytes_dup(const void *data, size_t len);

/* Like km_message_dup, but aborts on failure. */
void *km_xmessage_dup(const ProtobufCMessage *message);

/* A protobuf-c allocator that aborts on failure, so that a failed unpack always means malformed
 * input. It is compatible with the default allocator. */
extern ProtobufCAllocator km_xallocator;

/* True if `message` or a message inside it has a field or an enum value that this program does not
 * know. */
bool km_has_unknown_fields(const ProtobufCMessage *message);

/* Asserts that a command's handler stores nothing above the cluster's feature level. Servers of the
 * previous release would compute another state, and could not read this server's snapshots. */
void km_state_assert_level(const struct km_state *state, const ProtobufCMessage *value);

/* Orders byte strings by length, then by content; the result is like that of memcmp. */
int km_bytes_cmp(ProtobufCBinaryData a, ProtobufCBinaryData b);

/* True if `text` has 1 to `len_max` bytes. */
bool km_text_fits(const char *text, size_t len_max);

/* Refuses the command with `rv` and a formatted reason, and returns false. */
bool km_refuse(struct km_outcome *outcome, uint64_t rv, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* As km_refuse, because a name is in use. */
#define KM_REFUSE_TAKEN(outcome, ...) \
    ((outcome)->is_name_taken = true, km_refuse(outcome, __VA_ARGS__))

/* Appends an id to the result. There is room for KM_OBJECTS_PER_COMMAND. */
void km_outcome_add_id(struct km_outcome *outcome, const uint8_t id[KM_ID_LEN]);

/* --- state.c --- */

/* Returns an empty state, or NULL if out of memory. */
struct km_state *km_state_new(void);

/* Frees a state and releases its references to objects. Accepts NULL. */
void km_state_free(struct km_state *state);

/* --- digest.c --- */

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

/* --- table.c --- */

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

/* A position in a table. Set `table`, and `key` to begin at the first key that is not less. */
struct km_table_cursor {
    enum km_table table;
    ProtobufCBinaryData key; /* of the entry that was returned last, and borrowed from it */
    bool is_started;
    const void *following;
};

/* Returns the next value in order as km_table_get does, or NULL at the end. Between two calls, the
 * caller may replace or remove that entry, but no other of the table. */
const void *km_table_next(const struct km_state *state, struct km_table_cursor *cursor);

/* Calls `put` for each entry of each table, in the order of a snapshot. */
void km_tables_encode(const struct km_state *state,
                      void (*put)(void *arg, const Kml__TableEntry *entry), void *arg);

/* Adds an entry from a snapshot, and returns its table and its value (borrowed), whose meaning the
 * caller must still check. Errors: KM_ERR_CORRUPT, KM_ERR_VERSION. */
enum km_err km_tables_restore(struct km_state *state, const Kml__TableEntry *entry,
                              enum km_table *ret_table, const void **ret_value) KM_CHECKED;

/* Frees all entries without updating the digest. */
void km_tables_free(struct km_state *state);

/* --- the handlers of commands --- */

/* One handler per row of command.def. It returns false if it refused the command, with the
 * reason in `ret`. It cannot fail in any other way. */
#define KM_COMMAND(NAME, member, type, flags) \
    bool km_apply_##member(struct km_state *state, const Kml__##type *body, struct km_outcome *ret);
#include "server/store/command.def"
#undef KM_COMMAND

/* --- the state and its lock --- */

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
