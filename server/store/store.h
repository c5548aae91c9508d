/* SPDX-License-Identifier: Apache-2.0
 *
 * The store: the replicated state. Commands come in by km_store_apply in log order and change it;
 * everything else reads. It is deterministic (design D10): no clock, no randomness, no I/O; the
 * same log gives the same store, byte for byte.
 *
 * Threads: apply, snapshot and restore on the loop thread only. Readers on any thread: each reader
 * function takes the read lock itself and returns counted references to immutable records, so
 * nobody holds a lock while doing cryptography.
 */
#ifndef KM_RAFT_STORE_H
#define KM_RAFT_STORE_H

#include "common/util/error.h"
#include "server/store/log.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_LOG_VERSION 1
#define KM_SNAPSHOT_VERSION 1
#ifndef KM_FEATURE_LEVEL   /* the rolling-upgrade test builds a server with a lower one */
#define KM_FEATURE_LEVEL 4 /* highest that this program knows */
#endif
#define KM_FEATURE_LEVEL_MIN 3 /* the level of an empty store; older data is refused */
#define KM_FEATURE_LEVEL_QUOTAS \
    4 /* the level that brings quotas, unique token labels and tombstones */
#define KM_HISTORY_LEN 16
#define KM_ID_LEN 16
#define KM_CLIENT_WINDOW 64          /* results kept per registered client */
#define KM_CLIENTS_MAX 65536         /* registered clients in all */
#define KM_CLIENTS_PER_IDENTITY 8192 /* the longest idle one of the identity makes room */
#define KM_RESULT_BYTES_PER_IDENTITY (16u * 1024 * 1024) /* of kept results; likewise */
#define KM_CLOCK_TOLERANCE_MS 60000 /* clocks that differ by no more than this agree */
#define KM_CLIENT_TTL_MS (60u * 60 * 1000)
#define KM_PIN_TRIES 10 /* failed attempts of one identity at one PIN before it is locked out */
#define KM_AUTO_PROMOTE_VOTERS_MAX 9
#define KM_COMMAND_MAX (1024u * 1024) /* bytes of one packed command at most */
#define KM_OBJECTS_PER_COMMAND 64
#define KM_GRACE_MAX_MS (24ull * 3600 * 1000)

#define KM_FINGERPRINT_LEN 16

/* The fingerprint that all objects with the same secret or public key share: the truncated SHA-256
 * of the metadata's `material` or CKA_PUBLIC_KEY_INFO. Length 0: not known, or not a key. */
struct km_fingerprint {
    uint8_t data[KM_FINGERPRINT_LEN];
    size_t len;
};
struct km_fingerprint km_fingerprint_of(uint64_t class, const uint8_t *metadata,
                                        size_t metadata_len);
/* Copies a fingerprint from a message. The result has length 0 unless it has KM_FINGERPRINT_LEN
 * bytes. */
struct km_fingerprint km_fingerprint_from(ProtobufCBinaryData fingerprint);

/* One immutable version of an object. */
struct km_object {
    uint8_t id[KM_ID_LEN];
    uint8_t token[KM_ID_LEN];
    uint64_t version;
    uint64_t class, key_type;
    bool is_private;
    Kml__KeyStatus__State state;
    bool may_process;
    uint64_t state_ms; /* since when; 0: since it was made */
    struct km_fingerprint fingerprint;
    const uint8_t *metadata; /* packed kml.Metadata, the seal's associated data */
    size_t metadata_len;
    const uint8_t *seal;
    size_t seal_len;
    /* private: reference count, index links */
};

/* What the store says of a token; a copy, plain memory. */
struct km_token {
    uint8_t id[KM_ID_LEN];
    uint64_t slot, instance, version, objects;
    char label[33];
    char serial[17];
    char owner[224];
    uint8_t so_verifier[32], user_verifier[32];
    bool has_user_pin;
    uint64_t so_generation, user_generation;
    bool is_strict; /* each use is confirmed by a majority */
    uint64_t grace_ms,
        wait_ms; /* use goes on for so long without a quorum; revocations wait for so long */

    uint8_t history[KM_HISTORY_LEN]; /* the cluster's; set by km_store_token */
};

/* The length of a token label without trailing blanks, which are padding (PKCS#11 v3.2 3.2). */
size_t km_token_label_len(const char *label);
/* True if two token labels differ at most in trailing blanks. */
bool km_token_label_equal(const char *a, const char *b);

struct km_store;

/* An empty store; NULL when out of memory. */
struct km_store *km_store_new(void);
void km_store_free(struct km_store *store);

/* Checks the packed command in `data` as km_store_apply does, without applying it. A command that
 * passes can be applied now and after any further commands, although its result may be a refusal.
 * Any thread. Errors, with a static text in `*ret_cause`: KM_ERR_VERSION, KM_ERR_CORRUPT. */
enum km_err km_store_check(const struct km_store *store, const uint8_t *data, size_t len,
                           struct km_error *error) KM_CHECKED;

/* Applies the command in `data` (packed kml.Command) as log entry `index` and hands out what it
 * answered (freed by the caller with kml__result__free_unpacked(result, NULL); never NULL on
 * success). A command that is refused (wrong version, PIN locked, unknown client ...) is a success
 * here whose result carries the refusal as CK_RV. What a result's rv says: CKR_OK;
 * CKR_PIN_INCORRECT (a failed PinAttempt that was counted, or had been) or CKR_PIN_LOCKED, with
 * `failed`; CKR_FUNCTION_REJECTED (something was changed meanwhile: instance, generation, version,
 * id); CKR_TOKEN_NOT_PRESENT; CKR_SLOT_ID_INVALID (the free slot was taken meanwhile);
 * CKR_OBJECT_HANDLE_INVALID; CKR_DEVICE_ERROR (the origin: unknown or expired client, number
 * outside the window, another hash; not executed); CKR_ARGUMENTS_BAD and others for malformed
 * bodies (a bug of the proposer). A ClientRegister carries no origin. Errors (the store is
 * unchanged; a server must stop): KM_ERR_VERSION (unknown kind, version above the feature level),
 * KM_ERR_CORRUPT (not a command, index not above the last one). */
enum km_err km_store_apply(struct km_store *store, uint64_t index, const uint8_t *data, size_t len,
                           Kml__Result **ret) KM_CHECKED;

/* Packs everything (malloc'ed, freed by the caller), beginning with the magic "KMSNAP" so that no
 * other reader takes it for compressed data. Errors: KM_ERR_NOMEM. */
enum km_err km_store_snapshot(struct km_store *store, uint8_t **ret, size_t *ret_len) KM_CHECKED;

/* A run of bytes, as libraft's raft_buffer. */
struct km_snapshot_part {
    void *base;
    size_t len;
};
/* The same bytes in parts, malloc'ed: one before the objects, one for each, one after them. Objects
 * are referenced and not copied, so the loop thread is busy for a moment only, however many there
 * are. Errors: KM_ERR_NOMEM. */
enum km_err km_store_snapshot_parts(struct km_store *store, struct km_snapshot_part **ret,
                                    size_t *ret_n) KM_CHECKED;
/* Any thread. */
void km_snapshot_parts_free(struct km_snapshot_part *parts, size_t n);

/* Replaces everything by a snapshot, or leaves the store as it was. Errors: KM_ERR_CORRUPT (also
 * when the digest differs), KM_ERR_VERSION, KM_ERR_NOMEM. */
enum km_err km_store_restore(struct km_store *store, const uint8_t *data, size_t len) KM_CHECKED;

/* How many objects all tokens have together; loop thread. */
size_t km_store_object_count(const struct km_store *store);
/* The size of those objects in bytes, as quotas count it; loop thread. */
uint64_t km_store_object_bytes(const struct km_store *store);

/* Any thread: km_store_snapshot's bytes and the index that they are of. Errors: KM_ERR_NOMEM. */
enum km_err km_store_snapshot_copy(struct km_store *store, uint8_t **ret, size_t *ret_len,
                                   uint64_t *ret_index) KM_CHECKED;

/* Prepares the state for the new log of `keymoot recover` (`is_recovery`) or `keymoot restore`. The
 * index jumps ahead so that no index of the lost history is reused, and all logins end. A restore
 * also forgets the heads of the servers' audit logs. */
#define KM_INDEX_JUMP (UINT64_C(1) << 32)
void km_store_end_history(struct km_store *store, bool is_recovery);

#define KM_BACKUP_KEY_SETS_MAX 64

/* Makes `backup` (copied) the last backup of a state that was just restored from it. */
void km_store_set_backup(struct km_store *store, const Kml__BackupRecord *backup);
/* Returns how many private and secret keys are newer than the last backup, with that backup's index
 * and UTC time; both are 0 if there is none. Any thread. */
uint64_t km_store_keys_since_backup(struct km_store *store, uint64_t *ret_index,
                                    uint64_t *ret_time_ms);

/* SHA-256 over the whole state; equal on all servers at equal index. Kept up incrementally or
 * computed on demand; any thread. */
void km_store_digest(struct km_store *store, uint8_t ret[32], uint64_t *ret_index);

/* --- readers, any thread --- */

uint64_t km_store_index(const struct km_store *store);   /* last applied; lock-free */
uint64_t km_store_time_ms(const struct km_store *store); /* cluster time of the last command */

/* Log entries up to this index, and snapshots before it, may hold sealed keys or PIN verifiers that
 * the state no longer has; 0: none do. Loop thread. */
uint64_t km_store_obsolete_index(const struct km_store *store);
/* True if a kept result holds the session half of a key pair. Any thread. */
bool km_store_has_session_halves(struct km_store *store);

uint32_t km_store_feature_level(const struct km_store *store);
/* The level that must be committed before `command` may be proposed. */
uint32_t km_command_level(const Kml__Command *command);
/* How many voters the cluster was told to keep (0: not told), and how long one may be removed until
 * a standby takes its place. */
uint32_t km_store_auto_promote(struct km_store *store, uint32_t *ret_after_s);
/* Returns a copy of the cluster-wide record, never NULL. The caller frees it with
 * kml__cluster_state__free_unpacked(cluster, NULL). */
Kml__ClusterState *km_store_cluster(struct km_store *store);
/* A counter, local to this process, that grows whenever that record may have changed. Lock-free. A
 * caller that caches the record reads the counter first. */
uint64_t km_store_cluster_version(const struct km_store *store);
uint64_t km_store_free_slot(const struct km_store *store);

/* Returns the master key's part of `cluster` (borrowed), or an empty one; never NULL. */
const Kml__MasterKeyState *km_cluster_master_key(const Kml__ClusterState *cluster);
/* True if the latest report of `server` names the key with the 16-byte value `check`. */
bool km_master_key_is_reported(const Kml__MasterKeyState *keys, uint64_t server,
                               const uint8_t *check);
/* Returns the former master key with this check value (borrowed), retired or not; or NULL. */
const Kml__OldMasterKey *km_master_key_find_old(const Kml__MasterKeyState *keys,
                                                ProtobufCBinaryData check);
struct km_keyset_list;
/* Copies the HSM key sets that the log lists, without counting their records. */
void km_store_keysets(struct km_store *store, struct km_keyset_list *ret);
/* The same with the counts. Holds the lock while it visits every object, so not for a running
 * server. */
void km_store_count_keysets(struct km_store *store, struct km_keyset_list *ret);

/* False if `seal` is under an HSM key set that is retired or that the log does not list. */
bool km_store_has_keyset_of(struct km_store *store, const ProtobufCBinaryData *seal);
/* True if a KeySetRetire with `current` would succeed now; otherwise writes `ret_reason` (`size`
 * bytes). Visits every object. */
bool km_store_may_retire(struct km_store *store, uint32_t current, struct km_error *error);

/* The token; false if there is none. */
bool km_store_token(struct km_store *store, const uint8_t id[KM_ID_LEN], struct km_token *ret);
/* How long servers without a quorum may go on with what `command` revokes; 0: not at all. */
uint64_t km_store_revocation_wait_ms(struct km_store *store, const Kml__Command *command);
/* Copies of all tokens in slot order, malloc'ed, freed by the caller; `*ret` NULL and 0 when there
 * are none. */
enum km_err km_store_tokens(struct km_store *store, struct km_token **ret,
                            size_t *ret_n) KM_CHECKED;
/* Failed attempts of `identity` at the PIN of `user_type`, and the id of the last counted one
 * (zeroes if none). */
uint32_t km_store_pin_failed(struct km_store *store, const uint8_t token[KM_ID_LEN],
                             uint64_t user_type, const char *identity,
                             uint8_t ret_last_attempt[16]);
/* The how manieth of these the one with the id `attempt` was, or 0: it was not counted. */
uint32_t km_store_pin_counted(struct km_store *store, const uint8_t token[KM_ID_LEN],
                              uint64_t user_type, const char *identity, const uint8_t attempt[16]);

/* A reference to the newest version, or NULL. */
const struct km_object *km_store_object(struct km_store *store, const uint8_t id[KM_ID_LEN]);
void km_object_unref(const struct km_object *object);
/* True once this version has left the store: destroyed, replaced, its token initialised, another
 * state restored. */
bool km_object_is_removed(const struct km_object *object);

/* Has sealed objects that leave the store kept until km_store_take_removed takes them, so that
 * whoever has their key in memory can wipe it, and `cb` called when there are new ones: on the loop
 * thread under the store's lock, so it may only wake somebody. NULL ends both. */
void km_store_watch_removed(struct km_store *store, void (*cb)(void *arg), void *arg);
/* References to at most `max` of them, each handed out once. */
size_t km_store_take_removed(struct km_store *store, const struct km_object **ret, size_t max);

/* Finds objects of a token that carry every attribute of `template` with that very value, in a
 * stable order, using the indexes on id, label and class. `after` (NULL: from the start) is the
 * last id of the page before. At most `max` references go to `ret`; private ones only if
 * `with_private`. Secret attributes match nothing. */
size_t km_store_find(struct km_store *store, const uint8_t token[KM_ID_LEN],
                     Kml__Attr *const *template, size_t n, bool with_private, const uint8_t *after,
                     const struct km_object **ret, size_t max, bool *ret_more);

/* A stored object as back ends take it; borrows from it. */
Kml__Object km_object_record(const struct km_object *object);

/* Calls `visit` for every object of every token, without holding a lock, until it returns false.
 * Objects that are created meanwhile may be missed. Errors: KM_ERR_NOMEM. */
typedef bool km_visit_fn(void *arg, const struct km_object *object);
enum km_err km_store_walk(struct km_store *store, km_visit_fn *visit, void *arg) KM_CHECKED;

/* A position among the keys with one material. Zeroed: before the first. */
struct km_copy_cursor {
    bool is_started;
    Kml__KeyStatus__State state;
    uint8_t id[KM_ID_LEN];
};
/* Returns a reference to the token's next key with this material and advances `cursor`; NULL at the
 * end. The order is by state, active keys last, so a key whose state changes may be seen twice or
 * missed. */
const struct km_object *km_store_next_copy(struct km_store *store, const uint8_t token[KM_ID_LEN],
                                           struct km_fingerprint fingerprint,
                                           struct km_copy_cursor *cursor);
/* False if a key of this material is suspended or revoked on the token, or was when it was
 * destroyed. */
bool km_store_fingerprint_is_active(struct km_store *store, const uint8_t token[KM_ID_LEN],
                                    struct km_fingerprint fingerprint);

/* A token that has a key, or has taken it out of use. */
struct km_key_claim {
    struct km_token token;
    bool is_revoked;       /* or suspended; the object itself may be removed */
    uint8_t id[KM_ID_LEN]; /* of the private or secret key, unless `is_revoked` */
};
/* Searches all tokens for this material, preferring one that has revoked it. Active public keys do
 * not count, since anyone can import them. Returns false if no token has a claim. */
bool km_store_key_claim(struct km_store *store, struct km_fingerprint fingerprint,
                        struct km_key_claim *ret);

/* The first result of the change `session`/`number` if it was applied: KM_OK and the result (caller
 * frees), KM_ERR_NOT_FOUND if not applied yet (go and propose), KM_ERR_DENIED if the session is
 * unknown, expired or another identity's, or the number is below the window or the hash differs
 * (never execute). */
enum km_err km_store_result(struct km_store *store, uint64_t session, uint64_t number,
                            const char *identity, const uint8_t hash[32],
                            Kml__Result **ret) KM_CHECKED;

#endif
