/* SPDX-License-Identifier: Apache-2.0
 *
 * The store is the replicated state machine: tokens, objects, client sessions and cluster-wide
 * settings. km_store_apply applies commands in log order. It is deterministic: it uses no clock,
 * randomness or I/O, so the same log yields the same state, byte for byte.
 *
 * Threads: only the event loop thread applies commands and restores snapshots. Readers may run
 * on any thread. They take the read lock internally and return copies or counted references to
 * immutable records, so no lock is held during a cryptographic operation.
 */
#pragma once

#include "common/object/fingerprint.h"
#include "common/util/error.h"
#include "common/util/identity.h"
#include "server/store/log.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_LOG_VERSION 1
#define KM_SNAPSHOT_VERSION 3

#define KM_FEATURE_LEVEL 5     /* the highest that this release supports */
#define KM_FEATURE_LEVEL_MIN 1 /* the level of an empty store */

/* Limits on client sessions. At the last three, the least recently used session is evicted. */
#define KM_CLIENT_TTL_MS (60u * 60 * 1000) /* an idle session expires after this time */
#define KM_CLIENT_WINDOW 64                /* cached results per session */
#define KM_CLIENTS_MAX 65536
#define KM_CLIENTS_PER_IDENTITY 8192
#define KM_RESULT_BYTES_PER_IDENTITY (16u * 1024 * 1024)

#define KM_HISTORY_LEN 16 /* bytes of a history id; see kml.ClusterState */
#define KM_ID_LEN 16      /* bytes of a token or object id */
#define KM_PIN_TRIES 10   /* failed attempts after which a PIN is locked for an identity */
#define KM_AUTO_PROMOTE_VOTERS_MAX 9
#define KM_COMMAND_MAX (1024u * 1024) /* bytes of a packed command */
#define KM_OBJECTS_PER_COMMAND 64
#define KM_USES_PER_COMMAND 1024 /* ids in one kml.ObjectsUsed */

/* Returns the fingerprint of an object, given its CKO_ class and its packed kml.Metadata. */
struct km_fingerprint km_fingerprint_of(uint64_t class, const uint8_t *metadata,
                                        size_t metadata_len);

#define KM_ANCESTORS_MAX 16 /* token keys that one session object descends from */

/* True if the untrusted metadata `packed` passes the store's checks, has valid attribute values,
 * and is that of a session object exactly if `is_session`. */
bool km_metadata_is_well_formed(ProtobufCBinaryData packed, bool is_session);

enum km_state_kind {
    KM_STATE_OF_FINGERPRINT = 'F', /* a key with all its copies, and both halves of a pair */
    KM_STATE_OF_OBJECT = 'O',      /* an object without a fingerprint, such as a secret's version */
    KM_STATE_OF_SERIES = 'S',      /* past changes of a whole key; only a restore reads it */
};

/* The name under which a token stores a key state (docs/internals/key-state.md). Callers can invent
 * fingerprints, so the kind keeps those from naming anything else. */
struct km_state_name {
    uint8_t kind; /* an enum km_state_kind; 0: the name is empty, and never has a state */
    uint8_t id[KM_ID_LEN];
};

/* Returns the name for `fingerprint` or, if that is empty, for the object `id` (may be NULL). */
struct km_state_name km_state_name_of(struct km_fingerprint fingerprint, const uint8_t *id);

/* Copies a name from a message. The result is empty if the length is wrong. */
struct km_state_name km_state_name_from(ProtobufCBinaryData field);

/* Returns `name` as a field of a message, which borrows it. */
ProtobufCBinaryData km_state_name_bytes(const struct km_state_name *name);

/* Returns the fingerprint in `name`; an empty one for the other kinds. */
struct km_fingerprint km_state_name_fingerprint(struct km_state_name name);

/* One immutable version of an object. */
struct km_object {
    uint8_t id[KM_ID_LEN];
    uint8_t token[KM_ID_LEN];
    uint64_t version;
    uint64_t class;
    uint64_t key_type;
    bool is_private;
    struct km_state_name state_name; /* the same in all versions of the object */
    uint32_t namespace_tag;          /* as in kml.Metadata */
    struct km_fingerprint fingerprint;
    const uint8_t *metadata; /* packed kml.Metadata, the seal's associated data */
    size_t metadata_len;
    const uint8_t *seal;
    size_t seal_len;
};

/* See kml.Pin and server/auth/login.h. */
struct km_stored_verifier {
    uint8_t value[32];
    uint32_t made_in;
    uint32_t masked_in;
};

/* A copy of a token's state. It contains no pointers. See kml.Token for the fields. */
struct km_token {
    uint8_t id[KM_ID_LEN];
    uint64_t slot;
    uint64_t instance;
    uint64_t version;
    uint64_t objects;
    char label[33];
    char serial[17];
    char owner[224];
    char officer[KM_WHO_MAX];
    struct km_stored_verifier so_verifier;
    struct km_stored_verifier user_verifier;
    bool has_user_pin;
    uint64_t so_generation;
    uint64_t user_generation;
    bool is_strict;                  /* a majority must confirm each key use */
    uint8_t history[KM_HISTORY_LEN]; /* the cluster's history id; set by km_store_token only */
};

/* Returns the length of a token label without its padding of blanks (PKCS#11 v3.2 3.2). */
size_t km_token_label_len(const char *label);

/* True if two token labels differ at most in trailing blanks. */
bool km_token_label_equal(const char *a, const char *b);

struct km_store;

/* Returns an empty store, or NULL if out of memory. */
struct km_store *km_store_new(void);

/* Frees the store. References to its objects stay valid. Accepts NULL. */
void km_store_free(struct km_store *store);

/* Checks the packed command in `data` as km_store_apply does, without applying it. A command
 * that passes can be applied now and after any further commands, although its result may be a
 * refusal. Any thread. Errors: KM_ERR_VERSION, KM_ERR_CORRUPT. */
enum km_err km_store_check(const struct km_store *store, const uint8_t *data, size_t len,
                           struct km_error *error) KM_CHECKED;

/* Applies the packed kml.Command in `data` as log entry `index`. The caller frees the result
 * with kml__result__free_unpacked(*ret, NULL).
 *
 * A command that is refused still counts as applied: the function returns KM_OK, and the
 * result's `rv` gives the cause.
 *   CKR_PIN_INCORRECT, CKR_PIN_LOCKED  a failed PinAttempt
 *   CKR_FUNCTION_REJECTED              conflict: the instance, generation, version or id changed
 *   CKR_SLOT_ID_INVALID                another token took the free slot
 *   CKR_TOKEN_NOT_PRESENT              the token does not exist
 *   CKR_OBJECT_HANDLE_INVALID          the object does not exist
 *   CKR_DEVICE_ERROR                   not executed: see KM_ERR_DENIED of km_store_result
 *   CKR_ARGUMENTS_BAD and others       invalid fields, or a refusal that `reason` explains
 *
 * After an error the store is unchanged and the server must stop. Errors: KM_ERR_VERSION
 * (unknown command or field, or unsupported feature level), KM_ERR_CORRUPT (malformed command,
 * or `index` is not above the last applied index). */
enum km_err km_store_apply(struct km_store *store, uint64_t index, const uint8_t *data, size_t len,
                           Kml__Result **ret) KM_CHECKED;

/* Returns a command that borrows `body`, which may be filled in later; see km_message_select. */
Kml__Command km_command_of(ProtobufCMessage *body);

/* Serializes the state into a buffer that the caller frees. It starts with the magic "KMSNAP",
 * so that it cannot be mistaken for compressed data. Event loop thread. Errors: KM_ERR_NOMEM. */
enum km_err km_store_snapshot(struct km_store *store, uint8_t **ret, size_t *ret_len) KM_CHECKED;

/* A contiguous part of a snapshot, laid out like libraft's raft_buffer. */
struct km_snapshot_part {
    void *base;
    size_t len;
};

/* Like km_store_snapshot, but returns `*ret_n` parts: a header, one part per object and a
 * trailer. Objects are referenced instead of copied, which keeps the event loop responsive. The
 * parts are unaffected by later commands. Errors: KM_ERR_NOMEM. */
enum km_err km_store_snapshot_parts(struct km_store *store, struct km_snapshot_part **ret,
                                    size_t *ret_n) KM_CHECKED;

/* Frees the result of km_store_snapshot_parts. Any thread. */
void km_snapshot_parts_free(struct km_snapshot_part *parts, size_t n);

/* Replaces the whole state with a snapshot. On failure the store is unchanged. Errors:
 * KM_ERR_CORRUPT (including a digest mismatch), KM_ERR_VERSION, KM_ERR_TOO_OLD, KM_ERR_NOMEM. */
enum km_err km_store_restore(struct km_store *store, const uint8_t *data, size_t len) KM_CHECKED;

/* Advances `object`, which is zeroed at first, to the next packed kml.BackupObject in a `snapshot`
 * that km_store_restore has accepted. Returns false if there is none. */
bool km_snapshot_next_backup_object(ProtobufCBinaryData snapshot, ProtobufCBinaryData *object);

/* Returns the number of objects in all tokens. Event loop thread. */
size_t km_store_object_count(const struct km_store *store);

/* Returns the size of all objects, as counted for quotas. Event loop thread. */
uint64_t km_store_object_bytes(const struct km_store *store);

/* Like km_store_snapshot_parts, but for any thread. Also checks the snapshot's digest, and loads it
 * into the new store `view` for queries. That store borrows the objects' bytes, so free it before
 * the parts, and take no snapshot of it. The last part may be enlarged with realloc. Errors: as
 * km_store_restore. */
enum km_err km_store_snapshot_view(struct km_store *store, struct km_store *view,
                                   struct km_snapshot_part **ret, size_t *ret_n) KM_CHECKED;

#define KM_INDEX_JUMP (UINT64_C(1) << 32)

/* Prepares a restored or recovered state to start a new log (server/recovery/). Advances the index
 * by KM_INDEX_JUMP, so that no index of the lost log is reused, and clears the history id, which
 * invalidates all logins, and the approvals. Scheduled destructions are put on hold. A
 * restore (`is_recovery` is false) also clears the recorded audit log heads. */
void km_store_end_history(struct km_store *store, bool is_recovery);

#define KM_BACKUP_KEY_SETS_MAX 64

/* Records `backup` (copied) in a state that was just restored from it, as if it had been reported.
 * Versions that wait for it become usable even if it does not count. */
void km_store_set_backup(struct km_store *store, const Kml__BackupRecord *backup);

/* After the backup of a large state, the status has too many missing keys until they are
 * counted again. Does a bounded part of that, or returns false if nothing remains. Any thread. */
bool km_store_continue_recount(struct km_store *store);

/* The remedy if a key is not backed up. */
#define KM_BACKUP_REMEDY "run `keymoot backup create`, and follow any warning that it prints"

/* Sets the cause and the remedy of `ret` to those of a command that was refused. */
void km_store_result_error(const Kml__Result *result, struct km_error *ret);

/* What is backed up, as keys/backup.c defines it. An index is that of a backup's state in the log,
 * or 0 if there is no such backup. Times are UTC. */
struct km_backup_status {
    uint64_t n_keys_missing; /* keys and secrets that are not backed up */
    uint64_t index;          /* of the newest backup that can be restored */
    uint64_t time_ms;
    uint64_t keyed_index;    /* of the newest that lacks at most a spare HSM */
    uint64_t reported_index; /* of the newest, whatever it lacks */
    uint64_t switch_index;   /* backups before this need a former master key */
    uint64_t key_index;      /* of the newest that includes the current master key, or else: */
    bool is_key_copy_shown;  /* a copy of that key was shown with it */
    uint64_t key_time_ms;
    uint64_t hsm_only_index;    /* of the first key that awaits the vendor's backup, or 0 */
    uint32_t set_without_spare; /* the key set that keeps `index` below `keyed_index`, or 0 */
    bool lacks_spare;           /* for the current key set, even if no backup needs that yet */
};

/* Returns the status of the backups. Any thread. */
struct km_backup_status km_store_backup_status(struct km_store *store);

/* True if the stored `object` can be restored after the loss of every server. Any thread. */
bool km_store_is_backed_up(struct km_store *store, const struct km_object *object);

/* Returns the number of native and adopted keys, whose values only HSMs hold. Any thread. */
uint64_t km_store_count_hsm_only_keys(struct km_store *store);

/* Returns the digest of the whole state and the last applied index. Servers at the same index
 * have the same digest. Takes constant time. Any thread. */
void km_store_digest(struct km_store *store, uint8_t ret[32], uint64_t *ret_index);

/* --- readers, any thread --- */

/* Returns the cluster time at which a use of the object `id` was last recorded, or 0. It can
 * be an hour behind. */
uint64_t km_store_last_use_ms(struct km_store *store, const uint8_t id[KM_ID_LEN]);

/* Returns the index of the last applied command. Lock-free. */
uint64_t km_store_index(const struct km_store *store);

/* Returns the cluster time (UTC) as of the last applied command. Lock-free. */
uint64_t km_store_time_ms(const struct km_store *store);

/* Returns the index up to which log entries and snapshots may contain sealed keys or PIN
 * verifiers that the state no longer has, or 0. Event loop thread only. */
uint64_t km_store_obsolete_index(const struct km_store *store);

/* Returns true if a cached result contains the session half of a key pair. */
bool km_store_has_session_halves(struct km_store *store);

#define KM_AUDIT_HEADS_MAX 1024 /* servers that have ever reported an audit log head */

/* Stores the ids of the servers that have a committed audit head in `ret`, and returns their
 * number.
 */
size_t km_store_audit_servers(struct km_store *store, uint64_t ret[KM_AUDIT_HEADS_MAX]);

/* Returns the committed head of a server's audit log: the sequence number and the hash of a record,
 * or zeros. */
void km_store_audit_head(struct km_store *store, uint64_t server, uint64_t *ret_sequence,
                         uint8_t ret_hash[32]);

/* Returns the cluster's committed feature level. Lock-free. */
uint32_t km_store_feature_level(const struct km_store *store);

/* Returns the feature level that introduced the field, enum value, table or kind of peer message
 * with this number: 1 below 200, 2 from 200 to 299, and so on. */
uint32_t km_number_level(uint32_t number);

/* Returns the highest level of the fields and enum values that `message` uses, at any depth and in
 * the packed metadata of objects, or UINT32_MAX if one of them is unknown. */
uint32_t km_message_level(const ProtobufCMessage *message);

/* Returns the number of voters that automatic promotion maintains, or 0 if it is disabled.
 * `*ret_after_s` is how long a voter may be down before a standby replaces it. */
uint32_t km_store_auto_promote(struct km_store *store, uint32_t *ret_after_s);

/* Returns a copy of the cluster-wide record, never NULL. The caller frees it with
 * kml__cluster_state__free_unpacked(cluster, NULL). */
Kml__ClusterState *km_store_cluster(struct km_store *store);

/* A counter, local to this process, that grows whenever that record may have changed. Lock-free. A
 * caller that caches the record reads the counter first. */
uint64_t km_store_cluster_version(const struct km_store *store);

/* Returns the current generation of the MAC keys (kml.MasterKeyState). Lock-free. */
uint32_t km_store_mac_generation(const struct km_store *store);

/* Returns the slot id that the next new token will get. Lock-free. */
uint64_t km_store_free_slot(const struct km_store *store);

/* Returns the master key's part of `cluster` (borrowed), or an empty one; never NULL. */
const Kml__MasterKeyState *km_cluster_master_key(const Kml__ClusterState *cluster);

/* Returns the latest report of `server`, borrowed from `keys`, or an empty one. */
const Kml__MasterKeyReport *km_master_key_report_of(const Kml__MasterKeyState *keys,
                                                    uint64_t server);

/* Returns the former master key with this check value (borrowed), retired or not; or NULL. */
const Kml__OldMasterKey *km_master_key_find_old(const Kml__MasterKeyState *keys,
                                                ProtobufCBinaryData check);
struct km_keyset_list;

/* Copies the HSM key sets that the log lists, without counting the objects that use them. */
void km_store_keysets(struct km_store *store, struct km_keyset_list *ret);

/* Like km_store_keysets, and also counts the records under each key set. Needs no HSM. */
void km_store_count_keysets(struct km_store *store, struct km_keyset_list *ret);

/* Returns false if `seal` uses an HSM key set that is retired or that the log does not list. */
bool km_store_has_keyset_of(struct km_store *store, const ProtobufCBinaryData *seal);

/* Returns true if a KeySetRetire with `current` would succeed now; otherwise sets `error`. */
bool km_store_may_retire(struct km_store *store, uint32_t current, struct km_error *error);

/* Copies the token `id` to `ret`. Returns false if it does not exist. */
bool km_store_token(struct km_store *store, const uint8_t id[KM_ID_LEN], struct km_token *ret);

/* Returns copies of all tokens in slot order, in an array that the caller frees (NULL if there
 * are no tokens). Errors: KM_ERR_NOMEM. */
enum km_err km_store_tokens(struct km_store *store, struct km_token **ret,
                            size_t *ret_n) KM_CHECKED;

/* Returns the number of failed attempts by `identity` at the PIN of `user_type`, and the id of
 * the latest one (zeros if there is none). */
uint32_t km_store_pin_failed(struct km_store *store, const uint8_t token[KM_ID_LEN],
                             uint64_t user_type, const char *identity,
                             uint8_t ret_last_attempt[16]);

/* Receives the number of failed attempts by `identity` (a URI, borrowed) at one PIN. */
typedef void km_pin_failures_fn(void *arg, const char *identity, uint64_t user_type,
                                uint32_t failed);

/* Calls `visit` for each identity and PIN with failed attempts in `token`, or in all tokens if that
 * is NULL. `visit` runs under the store's read lock and must not call the store. */
void km_store_each_pin_failures(struct km_store *store, const uint8_t *token,
                                km_pin_failures_fn *visit, void *arg);

/* Returns the position of `attempt` among those failed attempts, starting at 1, or 0 if it has
 * not been counted. */
uint32_t km_store_pin_counted(struct km_store *store, const uint8_t token[KM_ID_LEN],
                              uint64_t user_type, const char *identity, const uint8_t attempt[16]);

/* Returns a reference to the current version of an object, or NULL. The caller releases it with
 * km_object_unref. */
const struct km_object *km_store_object(struct km_store *store, const uint8_t id[KM_ID_LEN]);

/* Releases a reference that the store returned. Accepts NULL. */
void km_object_unref(const struct km_object *object);

/* Returns the index of the log entry that created `object`, which must come from a store. */
uint64_t km_object_created_index(const struct km_object *object);

/* Returns true once this version is no longer in the store, because the object was destroyed or
 * replaced, its token was reinitialized, or a snapshot was restored. */
bool km_object_is_removed(const struct km_object *object);

/* Starts queueing sealed objects that are removed from the store, so that their keys can be
 * evicted from memory. `cb` is called after a change if the queue is not empty. It runs on the
 * event loop thread under the store's lock, so it must only wake another thread. A NULL `cb`
 * stops both. */
void km_store_watch_removed(struct km_store *store, void (*cb)(void *arg), void *arg);

/* Dequeues up to `max` removed objects and returns their number. The caller owns the references. */
size_t km_store_take_removed(struct km_store *store, const struct km_object **ret, size_t max);

/* Finds the objects of a token that match all `n` attributes of `template`, in order of id.
 * Secret attributes never match, and private objects are included only with `with_private`.
 * `after` is the last id of the previous page, or NULL for the first page. Stores up to `max`
 * references, which the caller releases, in `ret` and returns their number. `*ret_more` is true
 * if there are more matches. */
size_t km_store_find(struct km_store *store, const uint8_t token[KM_ID_LEN],
                     Kml__Attr *const *template, size_t n, bool with_private, const uint8_t *after,
                     const struct km_object **ret, size_t max, bool *ret_more);

/* Returns the object as the message that back ends take. It borrows from `object`. */
Kml__Object km_object_record(const struct km_object *object);

typedef bool km_visit_fn(void *arg, const struct km_object *object);

/* Calls `visit` for every object of every token, without holding a lock, until it returns false.
 * Objects that are created concurrently may be missed. Errors: KM_ERR_NOMEM. */
enum km_err km_store_walk(struct km_store *store, km_visit_fn *visit, void *arg) KM_CHECKED;

/* Where an interrupted walk continues. Zeros mean the beginning. */
struct km_walk_position {
    uint64_t slot;
    bool has_last_id;
    uint8_t last_id[KM_ID_LEN];
};

/* Like km_store_walk, but also visits the trash, and begins at `position`. Leaves that at the
 * object for which `visit` returned false, or at the beginning if the walk is complete. */
enum km_err km_store_walk_from(struct km_store *store, struct km_walk_position *position,
                               km_visit_fn *visit, void *arg) KM_CHECKED;

/* Like km_store_walk, for one token and in order of id. Returns false if `visit` did. */
bool km_store_walk_token(struct km_store *store, const uint8_t token[KM_ID_LEN], km_visit_fn *visit,
                         void *arg);

/* Returns the number of objects under a master key whose check value is not `current`, plus
 * the number of PIN verifiers that await a new mask. Visits every token. */
uint64_t km_store_outdated_seals(struct km_store *store, ProtobufCBinaryData current);

/* True if a command has left work that Tick commands must continue. */
bool km_store_has_deferred_work(struct km_store *store);

/* An iterator over the keys that share a fingerprint. Initialize it with zeros. */
struct km_copy_cursor {
    bool skips_public_keys; /* the caller may set this before the first step */
    bool is_started;
    uint64_t class;
    uint8_t id[KM_ID_LEN];
};

/* Returns a reference to the token's next key with this fingerprint and advances `cursor`, or
 * returns NULL at the end. Public keys come last. */
const struct km_object *km_store_next_copy(struct km_store *store, const uint8_t token[KM_ID_LEN],
                                           struct km_fingerprint fingerprint,
                                           struct km_copy_cursor *cursor);

/* Returns a reference to a secret key that is related to one with this fingerprint and namespace
 * tag, or NULL. */
const struct km_object *km_store_related_key(struct km_store *store, const uint8_t token[KM_ID_LEN],
                                             struct km_fingerprint fingerprint,
                                             uint32_t namespace_tag);

/* Returns the strictest state that a token stores for this value, in any namespace or none. */
Kml__KeyStatus km_store_value_status(struct km_store *store, const uint8_t token[KM_ID_LEN],
                                     struct km_fingerprint fingerprint);

/* True if another secret or private key in the token of `key` has its fingerprint. */
bool km_store_has_copy(struct km_store *store, const struct km_object *key);

/* Returns the state that a token stores under `name`; suspended if the token no longer exists. */
Kml__KeyStatus km_store_status(struct km_store *store, const uint8_t token[KM_ID_LEN],
                               struct km_state_name name);

struct km_key_state {
    Kml__KeyStatus stored; /* its own entry: for transitions, approvals and backups */
    unsigned restrictions; /* see usability.h; without dates and KM_AWAITS_BACKUP */
    uint64_t erase_ms;     /* as in km_store_destruction */
};

/* Returns the present state of `object`. */
struct km_key_state km_store_key_state(struct km_store *store, const struct km_object *object);

/* Returns the state that a version gets when its whole key is changed to `wanted`. */
Kml__KeyStatus km_status_of_version(Kml__KeyStatus now, Kml__KeyStatus wanted, bool is_resumption);

/* True if both states restrict a key in the same way. */
bool km_status_is_same(Kml__KeyStatus a, Kml__KeyStatus b);

/* The result of km_store_try. */
struct km_trial {
    struct km_error error;                                /* of a refusal, with the CK_RV */
    Kml__KeyStatus__State states[KM_OBJECTS_PER_COMMAND]; /* of the objects that it restores */
};

/* True if the store would now apply `command`. Changes nothing. Only the commands marked
 * HAS_TRIAL in command.def are examined, and all others pass. */
bool km_store_try(struct km_store *store, const Kml__Command *command, struct km_trial *ret);

/* A token that contains a given key, or has suspended or revoked it. */
struct km_key_location {
    struct km_token token; /* only the label, if the token has been deleted */
    bool is_revoked;       /* revoked or suspended; the object may no longer exist */
    uint8_t id[KM_ID_LEN]; /* of the private or secret key, unless `is_revoked` */
};

/* Searches all tokens for this name, preferring a token that has revoked it. Active
 * public keys do not count, since any client can import them. Returns false if there is no such
 * token. */
bool km_store_locate_key(struct km_store *store, struct km_state_name name,
                         struct km_key_location *ret);

/* Looks up the cached result of request `number` in client session `session`. The caller frees
 * it with kml__result__free_unpacked(*ret, NULL). Errors:
 *   KM_ERR_NOT_FOUND  the request has not been applied and may be proposed
 *   KM_ERR_DENIED     it must not be executed: the session is unknown, has expired or belongs to
 *                     another identity, the number is below the window, or the hash differs
 *   KM_ERR_NOMEM */
enum km_err km_store_result(struct km_store *store, uint64_t session, uint64_t number,
                            const char *identity, const uint8_t hash[32],
                            Kml__Result **ret) KM_CHECKED;
