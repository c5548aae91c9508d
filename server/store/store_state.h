/* SPDX-License-Identifier: Apache-2.0
 *
 * The inside of the store, shared by the store_*.c files and command.c and by nobody else.
 *
 * Memory: the state machine allocates with km_xcalloc, which ends the process when there is none:
 * going on without a change that the other servers made would make this one differ from them for
 * good.
 */
#ifndef KM_RAFT_STORE_STATE_H
#define KM_RAFT_STORE_STATE_H

#include "common/pkcs11/cryptoki.h"
#include "server/store/store.h"
#include "server/store/store_tree.h"

#include <openssl/evp.h>
#include <pthread.h>
#include <stdatomic.h>

#define KM_DIGEST_LEN 32
#define KM_VERIFIER_LEN 32
#define KM_ATTEMPT_LEN 16
#define KM_STORE_IDENTITY_MAX \
    (sizeof(((struct km_token *)0)->owner) - 1) /* bytes without the end */
#define KM_TOKENS_MAX 4096
#define KM_AUDIT_HEADS_MAX 1024 /* servers that ever reported, in all */

/* The sum modulo 2^256 of the SHA-256 of every record: order does not matter, adding and taking
 * away is one hash. */
struct km_sum {
    uint64_t word[4];
};

/* An object in the store: what readers see, its links in the indexes, then head and seal as they
 * stand in a snapshot. */
struct km_record {
    struct km_object object;
    atomic_uint refs;
    atomic_bool is_removed;
    bool has_cka_id, has_label;
    uint64_t cka_id_hash, label_hash;
    uint64_t created_index;
    struct km_tree_node by_id;    /* km_state.objects; its `left` links those in km_state.removed */
    struct km_tree_node by_class; /* km_token_state.classes[] */
    struct km_tree_node by_cka_id; /* km_token_state.by_cka_id */
    struct km_tree_node by_label;
    struct km_tree_node by_fingerprint; /* km_token_state.by_fingerprint */
    ProtobufCBinaryData charged_to;     /* within `bytes`; see kml.Object */
    size_t len;
    uint8_t bytes[]; /* a field `objects` of kml.Snapshot */
};

struct km_class_index {
    uint64_t class;
    struct km_tree_node *objects;
    size_t n;
};

struct km_pin_attempts {
    struct km_tree_node node;
    char *identity;
    uint64_t user_type;
    uint32_t failed, n_ids;
    uint8_t ids[KM_PIN_TRIES][KM_ATTEMPT_LEN]; /* of the counted ones, newest first; only the newest
                                                  below feature level 2 */
};

/* See kml.Tombstone. The pointers in `message` lead to the members after it. */
struct km_tombstone {
    struct km_tree_node node;
    Kml__Tombstone message;
    Kml__KeyStatus status;
    uint8_t fingerprint[];
};

struct km_token_state {
    struct km_tree_node by_id, by_slot;
    struct km_token token;
    struct km_tree_node *attempts;
    struct km_tree_node *tombstones;
    struct km_class_index *classes;
    size_t n_classes;
    struct km_tree_node *by_cka_id, *by_label, *by_fingerprint;
    struct km_sum
        sum; /* of its objects and attempts, so that initialising it again need not hash them */
};

struct km_client_result {
    uint64_t number;
    uint8_t hash[KM_DIGEST_LEN];
    bool has_session_half;
    uint64_t session_half_ms;
    size_t len;
    uint8_t packed[]; /* kml.Result */
};

/* An identity with registered clients. */
struct km_client_group {
    struct km_tree_node node;
    struct km_tree_node *idle;
    size_t n;
    size_t result_bytes; /* kept for all its clients */
    char *identity;
};

struct km_client_session {
    struct km_tree_node by_session;
    struct km_tree_node by_idle;       /* (last_ms, session): the longest idle first */
    struct km_tree_node by_group_idle; /* the same within one identity */
    struct km_client_group *group;
    uint64_t session, last_ms;
    uint64_t floor; /* numbers up to here are acknowledged or fell out of the window */
    struct km_client_result **results; /* by number */
    size_t n, cap;
    struct km_sum sum; /* of its record and results */
};

struct km_audit_head {
    uint64_t server, sequence;
    uint8_t hash[KM_DIGEST_LEN];
};

struct km_state {
    uint64_t index, time_ms, next_slot;
    uint32_t feature_level;
    Kml__ClusterState *cluster; /* never NULL; changed only by km_cluster_put */
    ProtobufCBinaryData cluster_packed;
    uint64_t cluster_version;
    struct km_tree_node *tokens, *slots;
    size_t n_tokens;
    struct km_tree_node *objects;
    size_t n_objects;
    struct km_tree_node *usage;   /* by identity; derived from the objects (store_quota.c) */
    uint64_t object_bytes;        /* of all identities */
    uint64_t keys_since_backup;   /* derived from the objects (store_backup.c) */
    const Kml__Command *command;  /* the one being applied, else NULL */
    struct km_tree_node *removed; /* records that somebody wants to hear of (tracks_removed) */
    bool tracks_removed;
    struct km_tree_node *clients, *idle, *groups;
    size_t n_clients;
    size_t n_session_halves;           /* kept results that have one */
    uint64_t obsolete_index;           /* see km_store_obsolete_index; not replicated */
    struct km_audit_head *audit_heads; /* by server */
    size_t n_audit_heads;
    struct km_sum sum;
    EVP_MD *sha256;
    EVP_MD_CTX *hash;
};

/* What a handler answered; becomes a kml.Result. `reason` is a literal or `reason_buffer`. */
struct km_outcome {
    struct km_error error;
    uint8_t ids[KM_OBJECTS_PER_COMMAND][KM_ID_LEN];
    size_t n_ids;
    uint64_t session;
    uint32_t failed;
    ProtobufCBinaryData session_half; /* borrowed from the command */
};

/* --- store_state.c: memory, lifetime, digest --- */

/* `size` zeroed bytes, freed with free; ends the process when there are none. */
void *km_xcalloc(size_t size);
/* `old` grown to `size` bytes; likewise. */
void *km_xrealloc(void *old, size_t size);
char *km_xstrdup(const char *text);
/* The same for protobuf-c, so that "malformed" and "out of memory" cannot be mixed up. Results can
 * be freed with NULL. */
extern ProtobufCAllocator km_xallocator;
/* Hashes `len` bytes, on any thread; ends the process if that fails. */
void km_xsha256(const void *data, size_t len, uint8_t ret[KM_DIGEST_LEN]);

struct km_state *km_state_new(void);
void km_state_free(struct km_state *state);
/* Digest of the whole state; any thread that holds the read lock. */
void km_state_digest(const struct km_state *state, uint8_t ret[KM_DIGEST_LEN]);

void km_hash_begin(struct km_state *state, char kind);
void km_hash_u64(struct km_state *state, uint64_t value);
void km_hash_bytes(struct km_state *state, const void *data, size_t len);
void km_hash_text(struct km_state *state, const char *text);
struct km_sum km_hash_end(struct km_state *state);
void km_sum_add(struct km_sum *sum, const struct km_sum *term);
void km_sum_sub(struct km_sum *sum, const struct km_sum *term);

/* True if `message` or a message inside it has fields that this program does not know. */
bool km_has_unknown_fields(const ProtobufCMessage *message);
/* Orders byte strings by length, then by content; the result is like that of memcmp. */
int km_bytes_cmp(ProtobufCBinaryData a, ProtobufCBinaryData b);
/* True if `text` has 1 to `len_max` bytes. */
bool km_text_fits(const char *text, size_t len_max);

/* --- store_cluster.c --- */

/* Replaces state->cluster with a deep copy of `cluster`, which may point into the old record. Such
 * pointers are invalid afterwards. */
void km_cluster_put(struct km_state *state, const Kml__ClusterState *cluster);

/* --- store_members.c --- */

/* Clears the history id and the member keys, and sets the origin of the next history. After a
 * recovery the origin is the id of the history that it replaces. After a restore it is a digest of
 * the state, which is the same on all servers that restore the same backup. */
void km_history_end(struct km_state *state, bool is_recovery);

/* --- store_keyset.c --- */

/* See km_store_has_keyset_of. */
bool km_state_has_keyset_of(const struct km_state *state, const ProtobufCBinaryData *seal);

/* --- store_token.c --- */

struct km_token_state *km_token_find(const struct km_state *state, const uint8_t *id,
                                     size_t id_len);
/* The token after `token` in slot order (NULL: the first), or NULL. */
const struct km_token_state *km_token_next(const struct km_state *state,
                                           const struct km_token_state *token);
/* Adds a token (taken) whose id and slot are new. */
void km_token_add(struct km_state *state, struct km_token_state *token);
/* The token's own record leaves the digest before it is changed and enters it again afterwards. */
void km_token_digest_remove(struct km_state *state, const struct km_token_state *token);
void km_token_digest_add(struct km_state *state, const struct km_token_state *token);
/* The first attempts at the PIN of `user_type`, by identity, or NULL. */
struct km_pin_attempts *km_pin_attempts_first(const struct km_token_state *token,
                                              uint64_t user_type);
struct km_pin_attempts *km_pin_attempts_find(const struct km_token_state *token,
                                             const char *identity, uint64_t user_type);
/* The how manieth failed attempt the one with this id was, or 0: it was not counted. `attempts` may
 * be NULL. */
uint32_t km_pin_attempts_counted(const struct km_pin_attempts *attempts,
                                 const uint8_t id[KM_ATTEMPT_LEN]);
/* Adds attempts (taken) that are new, or takes them out and frees them. */
void km_pin_attempts_add(struct km_state *state, struct km_token_state *token,
                         struct km_pin_attempts *attempts);
void km_pin_attempts_drop(struct km_state *state, struct km_token_state *token,
                          struct km_pin_attempts *attempts);
/* Frees a token that is in no tree, without touching objects that are in the state's. */
void km_token_free(struct km_token_state *token);
/* Removes every object and attempt. Tombstones stay, since the keys may still exist in an HSM. */
void km_token_clear(struct km_state *state, struct km_token_state *token);

/* --- store_object.c --- */

/* Checks a head and makes a record of head, seal and status. `*ret` NULL with `*ret_reason` when it
 * is refused. Errors: KM_ERR_VERSION when the head has unknown fields. The caller frees with
 * km_object_unref(&(*ret)->object). */
enum km_err km_record_new(const Kml__Object *object, struct km_record **ret, uint64_t *ret_instance,
                          struct km_error *error) KM_CHECKED;
/* Sets the log index at which the object was created. The record must not be in the store yet. */
void km_record_set_created(struct km_record *record, uint64_t index);
/* True for NULL (active) and for the states in which a key is out of use. */
bool km_status_is_valid(const Kml__KeyStatus *status);
/* The same object in another state; what is not active has a `since_ms`. */
struct km_record *km_record_with_status(const struct km_record *record,
                                        const Kml__KeyStatus *status);
/* A copy of the record that counts against the quota of `identity`. The caller frees it. */
struct km_record *km_record_charged_to(const struct km_record *record,
                                       ProtobufCBinaryData identity);
/* The key state of an object as a message. */
Kml__KeyStatus km_object_status(const struct km_object *object);

/* What an object costs, and whom. `identity` is borrowed from the record and has no terminator. */
struct km_charge {
    ProtobufCBinaryData identity;
    uint64_t bytes;
};
/* The record's charge. Its version and key state do not affect it, so a full quota never prevents
 * restricting or revoking a key. */
struct km_charge km_record_charge(const struct km_record *record);
struct km_record *km_record_find(const struct km_state *state, const uint8_t *id, size_t id_len);
/* Adds a record (taken) with a new id, or removes one and gives up the store's reference. */
void km_record_add(struct km_state *state, struct km_token_state *token, struct km_record *record);
void km_record_drop(struct km_state *state, struct km_token_state *token, struct km_record *record);
/* Gives up the store's reference to a record that is in no tree any more. */
void km_record_release(struct km_state *state, struct km_record *record);
/* Drops the records with this id that km_store_take_removed has not returned yet. */
void km_record_cancel_removal(struct km_state *state, const uint8_t id[KM_ID_LEN]);
int km_record_cmp_id(const struct km_tree_node *a, const struct km_tree_node *b);

/* --- store_backup.c --- */

/* True for a private or secret key that was created after the last backup. */
bool km_record_needs_backup(const struct km_state *state, const struct km_record *record);
/* Recomputes state->keys_since_backup. Visits every object. */
void km_backup_recount(struct km_state *state);

/* --- store_kin.c --- */

/* A record enters and leaves its token's kin, if it has any. */
void km_fingerprint_index_add(struct km_token_state *token, struct km_record *record);
void km_fingerprint_index_remove(struct km_token_state *token, struct km_record *record);
/* The most restrictive state among the token's keys and tombstones of this material; active if
 * there are none. */
Kml__KeyStatus km_fingerprint_status(const struct km_token_state *token,
                                     struct km_fingerprint fingerprint);
/* km_store_key_claim for a caller that holds the lock. */
bool km_key_claim_find(const struct km_state *state, struct km_fingerprint fingerprint,
                       struct km_key_claim *ret);

/* --- store_tombstone.c --- */

/* The token's tombstone for this material (borrowed), or NULL. */
struct km_tombstone *km_tombstone_find(const struct km_token_state *token,
                                       struct km_fingerprint fingerprint);
/* Adds or replaces the tombstone for `material`, which is not empty. Copies its arguments. */
void km_tombstone_put(struct km_state *state, struct km_token_state *token,
                      struct km_fingerprint fingerprint, const Kml__KeyStatus *status);
/* Removes and frees a tombstone. */
void km_tombstone_drop(struct km_state *state, struct km_token_state *token,
                       struct km_tombstone *tombstone);
/* Frees all tombstones of the token. The caller updates the digest. */
void km_tombstone_free_all(struct km_token_state *token);

/* --- store_quota.c --- */

/* Counts a record that enters the state. */
void km_usage_add(struct km_state *state, const struct km_record *record);
/* Reverses km_usage_add. */
void km_usage_remove(struct km_state *state, const struct km_record *record);
/* Frees all counters. */
void km_usage_free_all(struct km_state *state);
/* True if the current command's quota allows `owner` another token; else false with the refusal. */
bool km_quota_allows_token(const struct km_state *state, const char *owner, struct km_outcome *ret);
/* True if the current command's quota allows storing `n` records in place of `old` (may be NULL);
 * else false with the refusal. The state is the same afterwards. */
bool km_quota_allows_objects(struct km_state *state, struct km_record *const *records, size_t n,
                             const struct km_record *old, struct km_outcome *ret);

/* --- store_client.c --- */

enum km_request_status { KM_CLIENT_NEW, KM_CLIENT_DONE, KM_CLIENT_REFUSED };

struct km_client_session *km_client_find(const struct km_state *state, uint64_t session);
/* What is to be done with change `number` of `session`: execute it, answer with `*ret_result`
 * again, or refuse it for
 * `*ret_reason`. */
enum km_request_status km_client_classify(const struct km_state *state, uint64_t session,
                                          uint64_t number, const char *identity,
                                          const uint8_t *hash, size_t hash_len,
                                          struct km_client_result **ret_result,
                                          struct km_error *error);
/* A new client of `identity`; others make room. */
struct km_client_session *km_client_add(struct km_state *state, uint64_t session,
                                        const char *identity);
void km_client_drop(struct km_state *state, struct km_client_session *client);
/* The client was heard from now and has all answers up to `acked`. */
void km_client_touch(struct km_state *state, struct km_client_session *client, uint64_t acked);
/* Keeps a copy of a result; the oldest one makes room. */
void km_client_cache_result(struct km_state *state, struct km_client_session *client,
                            uint64_t number, const uint8_t *hash, const Kml__Result *result);
/* Replaces with a refusal each kept result whose session_half is at least `age_ms` old. */
void km_client_expire_session_halves(struct km_state *state, uint64_t age_ms);
/* After the cluster's time went back: no client was heard from later than now. */
void km_client_rewind(struct km_state *state);
/* Drops the identity's longest idle clients until its results fit KM_RESULT_BYTES_PER_IDENTITY. */
void km_client_trim(struct km_state *state, const char *identity);
/* Drops the clients that have been idle for longer than KM_CLIENT_TTL_MS. */
void km_client_expire(struct km_state *state);
/* A client as it stood in a snapshot. False if the state cannot have held it. */
bool km_client_restore(struct km_state *state, const Kml__Client *client);
void km_client_free_all(struct km_state *state);

/* --- command.c, command_*.c: one handler per row of command.def
 * ----------------------------------------------------------------- */

/* A handler returns false if it refused the command; `ret` then says why. It cannot fail. */
#define KM_COMMAND(NAME, member, type, level) \
    bool km_apply_##member(struct km_state *state, const Kml__##type *body, struct km_outcome *ret);
#include "server/store/command.def"
#undef KM_COMMAND

/* A server's audit head enters the state, in the place of its last one. False if there are too many
 * servers. */
void km_audit_heads_clear(struct km_state *state); /* all heads */
bool km_audit_head_put(struct km_state *state, uint64_t server, uint64_t sequence,
                       const uint8_t hash[KM_DIGEST_LEN]);

/* Decodes a packed command and checks that it can be applied at `feature_level` or any later one.
 * The caller frees `*ret`. Errors and `ret_cause`: as km_store_check. */
enum km_err km_command_decode(const uint8_t *data, size_t len, uint32_t feature_level,
                              Kml__Command **ret, struct km_error *error) KM_CHECKED;
/* Applies a command that km_command_decode returned. The caller frees `*ret`. */
void km_command_apply(struct km_state *state, uint64_t index, const Kml__Command *command,
                      Kml__Result **ret);

/* Sets the refusal and returns false. A refused command is applied like any other. */
bool km_refuse(struct km_outcome *outcome, uint64_t rv, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
/* Checks that the token is there and at `instance`; NULL with the refusal otherwise. */
struct km_token_state *km_expect_token(const struct km_state *state, const ProtobufCBinaryData *id,
                                       uint64_t instance, struct km_outcome *ret);
/* False, with the refusal, if `object` is sealed under any master key but the current one. */
bool km_expect_master_key(const struct km_state *state, const Kml__Object *object,
                          struct km_outcome *ret);
void km_outcome_add_id(struct km_outcome *outcome, const uint8_t id[KM_ID_LEN]);

/* --- store_snapshot.c, store_restore.c --- */

enum km_err km_snapshot_encode(struct km_state *state, struct km_snapshot_part **ret,
                               size_t *ret_n) KM_CHECKED;
enum km_err km_snapshot_decode(const uint8_t *data, size_t len, struct km_state **ret) KM_CHECKED;

/* --- store.c --- */

struct km_store {
    pthread_rwlock_t
        lock; /* writers first: the loop thread must not wait for a stream of readers */
    struct km_state *state;
    _Atomic uint64_t index, time_ms, next_slot;
    _Atomic uint32_t feature_level;
    _Atomic uint64_t cluster_version;
    void (*on_removed)(void *arg); /* with its argument under the lock */
    void *on_removed_arg;
};

#endif
