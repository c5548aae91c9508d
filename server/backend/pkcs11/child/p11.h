/* SPDX-License-Identifier: Apache-2.0
 *
 * The internals of the HSM back end that run in the child process. Unless stated otherwise, any
 * thread may call these functions, and a CK_RV is the HSM's error or CKR_HOST_MEMORY.
 */
#pragma once

#include "common/util/try.h"
#include "server/backend/builtin/crypto.h"
#include "server/backend/hsm_record.h"
#include "server/backend/key_cache.h"
#include "server/backend/pkcs11/token/keyset.h"
#include "server/backend/pkcs11/token/refusal.h"
#include "server/backend/process/hsm.pb-c.h"
#include "common/object/hsm_seal_format.h"

#include <openssl/sha.h>

#define KM_HSM_MECHANISMS_MAX 1024
#define KM_SEMIBLOCK 8 /* bytes; the length of a wrapped key is a multiple of this */

struct km_p11 {
    struct km_library library;
    CK_MECHANISM_TYPE listed[KM_HSM_MECHANISMS_MAX]; /* the HSM's mechanisms */
    CK_ULONG n_listed;
    struct km_algorithms crypto;
    struct km_key_cache *cache;
    pthread_rwlock_t lock; /* protects `sets` and `expected` */
    /* Serializes scans for key sets; see also km_p11_lock_objects. Taken before `lock`. */
    pthread_mutex_t scan_lock;
    struct km_keysets sets;
    struct km_keyset_list expected; /* the sets in the log */
    atomic_llong scanned_ms;        /* start of the last scan */
    atomic_bool is_scanning;        /* periodically; whoever sets it may use the next two fields */
    bool has_scanner;
    pthread_t scanner;

    /* Keys that were evicted from the cache and are destroyed later, outside its locks. */
    pthread_mutex_t evicted_lock;
    CK_OBJECT_HANDLE *evicted;
    size_t n_evicted;
    size_t evicted_capacity;

    pthread_mutex_t tpm_lock; /* held while a TPM executes a request */
    atomic_bool has_served;   /* a TPM has generated or used a key in this process */

    /* The tests that the HSM has passed. A failed test is repeated when it is next needed. */
    atomic_bool is_oaep_proven[KM_HASHES][KM_HASHES][2]; /* by hash, MGF and presence of a label */
    atomic_bool wraps_any_len;
};

/* An object, and the session in which to use it. */
struct km_hsm_object {
    struct km_p11 *p11;
    CK_SESSION_HANDLE session;
    CK_OBJECT_HANDLE handle;
};

/* For KM_CLEANUP: destroys a temporary object, unless its handle is KM_NO_OBJECT. */
static inline void km_temporary_destroy(const struct km_hsm_object *object)
{
    if (object->handle != KM_NO_OBJECT)
        object->p11->library.f->C_DestroyObject(object->session, object->handle);
}

/* --- opening and dispatching (p11.c) --- */

/* Initializes the library and finds the token. `conf` must outlive `*ret`. Errors: KM_ERR_NOMEM,
 * KM_ERR_IO, those of km_library_open. */
enum km_err km_p11_open(const struct km_hsm_conf *conf, CK_FUNCTION_LIST *functions,
                        struct km_p11 **ret, struct km_error *error) KM_CHECKED;

/* Logs in. The first request must then be RESCAN, which finds the key sets. Errors: KM_ERR_DENIED
 * (the PIN is wrong or unreadable, and must not be retried), KM_ERR_IO, KM_ERR_NOT_FOUND (the token
 * is gone). */
enum km_err km_p11_login(struct km_p11 *p11, struct km_error *error) KM_CHECKED;

/* Finalizes the library and frees `p11`, which may be NULL. */
void km_p11_close(struct km_p11 *p11);

/* A reply and its storage. km_p11_reply_clear wipes and frees what it points to. */
struct km_p11_reply {
    Kmh__Reply message;
    Kml__Object public_object;
    Kml__Object object;
    Kml__Object *object_list[2];
    Kmh__Status status;
    struct km_error error; /* holds the text of message.reason */
    /* Storage for `status`. */
    struct km_hsm_status texts;
    struct km_keyset_message key_sets;
};

/* Executes one request and fills `ret`. The metadata in the request is completed in place. */
void km_p11_execute(struct km_p11 *p11, Kmh__Request *request, struct km_p11_reply *ret);

/* Wipes and frees the contents of `reply`. */
void km_p11_reply_clear(struct km_p11_reply *reply);

/* A request handler. request.proto and hsm.h describe the operations. The request has passed
 * km_guard_check, so it has the key, mechanism and metadata that its operation needs. */
typedef enum km_backend_result km_p11_op(struct km_p11 *p11, Kmh__Request *request,
                                         struct km_p11_reply *ret, struct km_error *error);
km_p11_op km_p11_use;
km_p11_op km_p11_mechanisms;
km_p11_op km_p11_generate;
km_p11_op km_p11_import;
km_p11_op km_p11_reseal;
km_p11_op km_p11_rewrap;
km_p11_op km_p11_check_key;
km_p11_op km_p11_derive;
km_p11_op km_p11_wrap;
km_p11_op km_p11_unwrap;
km_p11_op km_p11_destroy;

/* --- key sets and health (health.c) --- */

/* Checks that the token is present, and neither locked nor read-only, which sets `error`. Some
 * libraries answer this without asking the device. */
CK_RV km_p11_check_token(struct km_p11 *p11, struct km_error *error);

/* As km_p11_check_token, and checks that the newest key set works. `error` may be NULL. */
CK_RV km_p11_check_health(struct km_p11 *p11, struct km_error *error);

/* True if km_p11_check_health succeeds. */
bool km_p11_is_healthy(struct km_p11 *p11);

/* A call with input that may be invalid. */
struct km_p11_trial {
    CK_RV (*call)(struct km_p11 *p11, void *arg);
    /* A like call with valid input; NULL if the input is not a client's. */
    CK_RV (*control)(struct km_p11 *p11, void *arg);
    void *arg;
    CK_RV verdict; /* on invalid input; CKR_OK if an ambiguous error never means that */
};

/* Makes the call, and returns its result. An ambiguous error (fault.def) becomes the verdict only
 * if the library is known to report invalid input like that, and the HSM fails quickly, then
 * passes the control and a health check, and fails the call again in the same way. */
CK_RV km_p11_try(struct km_p11 *p11, const struct km_p11_trial *trial);

/* Copies key set `number`, or KM_KEYSET_NEWEST. A missing set triggers a scan, at most once a
 * second. False if the HSM does not have it. */
bool km_p11_get_keyset(struct km_p11 *p11, unsigned number, struct km_keyset *ret);

/* Notes the numbers of the log's key sets for later scans. NULL changes nothing. */
void km_p11_expect_keysets(struct km_p11 *p11, const Kmw__HsmKeySets *listed);

/* Searches the HSM for key sets, updates p11->sets and returns a copy. If none has a likely number
 * and `is_thorough` is set, it reads the label of every key. */
CK_RV km_p11_scan_keysets(struct km_p11 *p11, bool is_thorough, struct km_keysets *ret);

/* Finds the sets in `listed`, and reuses no earlier check value. Does not change p11->sets. */
CK_RV km_p11_find_listed_keysets(struct km_p11 *p11, const struct km_keyset_list *listed,
                                 struct km_keysets *ret);

/* Starts a scan for sets that a join or a rotation has added, unless one was recent. */
void km_p11_scan_if_due(struct km_p11 *p11);

/* Waits for the end of that scan. No request may be running. */
void km_p11_join_scanner(struct km_p11 *p11);

/* --- SoftHSMv2's token objects (p11.c) --- */

/* Takes scan_lock if the token is SoftHSMv2 in native mode. Call it before C_FindObjectsInit and
 * before creating a token object: that library's search rereads the file of an object that another
 * thread is still writing, which damages the object. Not recursive. */
void km_p11_lock_objects(struct km_p11 *p11);

/* Releases the lock if km_p11_lock_objects took it. */
void km_p11_unlock_objects(struct km_p11 *p11);

/* --- mapping errors (p11.c) --- */

/* Maps `rv` to a back-end result and sets `error`. `action` describes what was attempted. An
 * ambiguous error maps to `if_healthy` if the HSM passes a health check. That is KM_BE_REFUSED if
 * each HSM should be tried once, or KM_BE_UNAVAILABLE if the request should be repeated. If
 * keymoot's own check has refused the input, the reason that it has put in `error` is kept. */
enum km_backend_result km_p11_map_error(struct km_p11 *p11, CK_RV rv, const char *action,
                                        enum km_backend_result if_healthy, struct km_error *error);

/* Like km_p11_map_error, for generating or importing a key from input that is known to be valid.
 * An ambiguous error of a healthy HSM maps to KM_BE_REFUSED. */
enum km_backend_result km_p11_map_new_key_error(struct km_p11 *p11, CK_RV rv, const char *action,
                                                struct km_error *error);

/* Explains the refusal `rv` in `error`, and returns KM_BE_REFUSED. `can_wait` is as below. */
enum km_backend_result km_p11_report_refusal(struct km_p11 *p11, CK_RV rv, const char *action,
                                             bool can_wait, struct km_error *error);

/* Like km_p11_map_error, for calls without input from a client: every refusal by a healthy HSM maps
 * to KM_BE_REFUSED. `can_wait`: the request has a long timeout. */
enum km_backend_result km_p11_map_refusal(struct km_p11 *p11, CK_RV rv, const char *action,
                                          bool can_wait, struct km_error *error);

/* A TPM's library reports a general error when the TPM has no room for another key. For a call
 * in which only the key can be the cause, this turns such an error into CKR_DEVICE_MEMORY, which
 * leads to a restart of the process. Other values are returned unchanged. */
CK_RV km_p11_detect_full_tpm(const struct km_p11 *p11, CK_RV rv);

/* --- the format and authentication of records (record.c) --- */

/* Sets the secret id of `metadata`, if it requests one, to a hash of `key`: the secret wrapped
 * under KM_KR_SECRET, or its object id in native mode. False if allocation fails. */
bool km_record_put_secret_id(Kml__Metadata *metadata, const ProtobufCBinaryData *key);

/* Builds a record from `metadata` and `key`, which is the wrapped key or identifies a token
 * object. The HSM computes its tag. The caller frees both fields of `ret`. */
CK_RV km_record_make(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                     Kml__Metadata *metadata, Kmh__Seal__Form form, const ProtobufCBinaryData *key,
                     Kml__Object *ret);

/* Authenticates a record in the HSM. On KM_BE_OK, `*ret` is its seal, which the caller frees,
 * and `ret_set` is its key set. */
enum km_backend_result km_record_open(struct km_p11 *p11, const Kml__Object *object,
                                      Kmh__Seal **ret, struct km_keyset *ret_set,
                                      struct km_error *error);

/* --- testing records (record_check.c) --- */

/* Loads a new record from its bytes, bypassing the cache, and checks that it holds the same key
 * as `predecessor` or, if that is NULL, as the object `original`. With neither, only the tag is
 * verified. On failure, frees and empties `record`. Errors: KM_CKR_RECORD_FAILED, the HSM's. */
CK_RV km_record_test(struct km_p11 *p11, Kml__Object *record, const Kml__Object *predecessor,
                     CK_OBJECT_HANDLE original);

/* --- loading a record's key into the HSM (key.c) --- */

/* What will happen to a key that is created in the HSM. */
enum km_key_disposition {
    KM_DISPOSITION_KEEP,          /* it is used there */
    KM_DISPOSITION_WRAP,          /* it is wrapped, then destroyed */
    KM_DISPOSITION_TEST_AND_WRAP, /* it is identified by its km_key_test_use, then as WRAP */
    KM_DISPOSITION_READ,          /* its value is read, then it is destroyed */
};

/* Returns the use by which keys of this type are tested: CKA_ENCRYPT or CKA_SIGN. */
CK_ATTRIBUTE_TYPE km_key_test_use(const Kml__Metadata *metadata);

/* Appends the attributes of the key that `metadata` describes to `ret`. The template points into
 * `metadata`. A token object (native mode) gets the object id as its CKA_ID. */
void km_key_template(const struct km_hsm_conf *conf, const Kml__Metadata *metadata, bool is_token,
                     enum km_key_disposition disposition, struct km_attrs *ret);

/* Returns the record's key from the cache, or loads it. Release it with km_loaded_key_release. */
enum km_backend_result km_p11_load(struct km_p11 *p11, const Kml__Object *object,
                                   struct km_loaded_key **ret, struct km_error *error);

/* Returns the KEK for a record with this metadata. */
enum km_keyset_role km_record_kek(const Kml__Metadata *metadata);

/* Returns the KEK that unwraps the key of such a record so that it can be wrapped again. */
enum km_keyset_role km_record_rewrap_kek(const Kml__Metadata *metadata);

/* Unwraps the key of an authenticated record as a session object. With `for_rewrap`, it can be
 * wrapped again. */
CK_RV km_p11_unwrap_key(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                        const Kml__Metadata *metadata, const ProtobufCBinaryData *wrapped,
                        bool for_rewrap, CK_OBJECT_HANDLE *ret);

/* Finds or unwraps the key of an opened record, with the uses that `metadata` permits. `*ret` is
 * KM_NO_OBJECT if the token object is missing. The caller destroys an unwrapped key. */
CK_RV km_p11_fetch(struct km_p11 *p11, const struct km_keyset *set, const Kml__Metadata *metadata,
                   const Kmh__Seal *seal, CK_OBJECT_HANDLE *ret);

/* Refuses a new native key if the HSM has an object with its class and id. The record would refer
 * to that object too, but with attributes that the network process chose. */
enum km_backend_result km_p11_check_unused_id(struct km_p11 *p11, const Kml__Metadata *metadata,
                                              struct km_error *error);

/* Destroys the keys that were evicted from the cache. Must not be called under the cache's
 * locks. */
void km_p11_destroy_evicted(struct km_p11 *p11);

/* --- generating and importing keys (key_create.c) --- */

/* True if the HSM can generate and wrap keys of `type` on the curve `oid`. Generates a trial key.
 */
bool km_p11_can_generate(struct km_p11 *p11, CK_KEY_TYPE type, const uint8_t *oid, size_t oid_len);

/* True in native mode. */
bool km_p11_is_native(const struct km_p11 *p11);

/* Sets `error` to `rv` and the reason, and returns KM_BE_UNSUPPORTED. */
enum km_backend_result km_p11_refuse(CK_RV rv, const char *constant, struct km_error *error);

/* True if the HSM can store a key with this metadata. Otherwise sets `error`. */
bool km_p11_can_store(struct km_p11 *p11, const Kml__Metadata *metadata, struct km_error *error);

/* As km_p11_can_store, for a key that the HSM already has, and so of whatever kind. */
bool km_p11_can_seal(struct km_p11 *p11, const Kml__Metadata *metadata, struct km_error *error);

/* True if applications may read the key's value, so that the built-in back end stores it. */
bool km_p11_is_readable(const Kml__Metadata *metadata);

/* Builds the record of `key` under `set` without testing it. The caller frees both fields of
 * `ret`. */
CK_RV km_p11_seal(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                  Kml__Metadata *metadata, CK_OBJECT_HANDLE key, Kml__Object *ret);

/* km_p11_seal followed by km_record_test. */
CK_RV km_p11_seal_and_test(struct km_p11 *p11, CK_SESSION_HANDLE session,
                           const struct km_keyset *set, Kml__Metadata *metadata,
                           CK_OBJECT_HANDLE key, Kml__Object *ret);

/* Creates a key in the HSM from `packed`, a kmw.Template of its secret attributes. With
 * KM_DISPOSITION_KEEP, it is a token object. */
CK_RV km_p11_create(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kml__Metadata *metadata,
                    ProtobufCBinaryData packed, enum km_key_disposition disposition,
                    CK_OBJECT_HANDLE *ret);

/* Returns new metadata, which the caller frees, or NULL. */
Kml__Metadata *km_p11_metadata_new(CK_OBJECT_CLASS class, CK_KEY_TYPE type);

/* Releases the session, and destroys `key` unless it is a native key and `rv` is CKR_OK. */
void km_p11_finish_creation(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                            CK_RV rv);

/* Imports `secret`, the output of km_key_import or km_value_encode, and builds its record. The
 * caller frees both fields of `ret`. */
enum km_backend_result km_p11_import_secret(struct km_p11 *p11, unsigned set_number,
                                            Kml__Metadata *metadata, const struct km_secret *secret,
                                            Kml__Object *ret, struct km_error *error);

/* True if `metadata` requests a secret id that the record's own wrapped key cannot provide. */
bool km_p11_needs_wrap_for_secret_id(const Kml__Metadata *metadata);

/* Copies an attribute of an HSM object to `metadata`. A missing or sensitive attribute is
 * skipped. */
CK_RV km_p11_copy_attr(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                       CK_ATTRIBUTE_TYPE type, Kml__Metadata *metadata);

/* Computes the SHA-1 hash of a secret key's value, followed by at most KM_SEMIBLOCK zeros. Many
 * HSMs refuse this. The caller wipes `ret`. */
CK_RV km_p11_digest_key(struct km_p11 *p11, CK_OBJECT_HANDLE key, size_t n_zeros,
                        uint8_t ret[SHA_DIGEST_LENGTH]);

/* Adds CKA_CHECK_VALUE to `metadata`, unless the template suppressed it or the HSM cannot compute
 * it. Errors: CKR_ATTRIBUTE_VALUE_INVALID (the template has another value),
 * CKR_TEMPLATE_INCONSISTENT (its value cannot be checked), CKR_HOST_MEMORY. */
CK_RV km_p11_describe_secret(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                             Kml__Metadata *metadata, struct km_error *error);

/* --- deriving keys (key_derive.c) --- */

/* ECDH between `base` and the point in `param`, without a KDF. The caller frees `ret`, also on
 * failure. */
CK_RV km_p11_agree(struct km_p11 *p11, const struct km_loaded_key *base, const struct km_mech *mech,
                   const Kmw__Mechanism *param, struct km_secret *ret, struct km_error *error);

/* --- C_WrapKey and C_UnwrapKey (wrap.c) --- */

/* True if a secret key of `len` bytes keeps its length when the HSM wraps it. SoftHSMv2 appends
 * zeros up to a multiple of 8 bytes. May test the HSM with temporary keys. */
bool km_p11_wraps_len(struct km_p11 *p11, size_t len);

/* True if keymoot wraps keys in an HSM with this mechanism, provided that the HSM supports it. */
bool km_p11_can_wrap_with(const struct km_mech *mech);

/* --- cryptographic operations (operation.c) --- */

/* Signs or encrypts, as `use` says, with a mechanism that has no parameter. */
CK_RV km_p11_compute(struct km_p11 *p11, CK_ATTRIBUTE_TYPE use, CK_MECHANISM_TYPE type,
                     CK_OBJECT_HANDLE key, ProtobufCBinaryData input, uint8_t *out,
                     CK_ULONG *out_len);

/* --- translating and listing mechanisms (mechanisms.c) --- */

/* A mechanism for the HSM, with storage for its parameters. */
struct km_p11_mechanism {
    CK_MECHANISM mechanism;
    union {
        CK_RSA_PKCS_PSS_PARAMS pss;
        CK_RSA_PKCS_OAEP_PARAMS oaep;
        CK_AES_CTR_PARAMS ctr;
        CK_GCM_PARAMS gcm;
    } param;
    uint8_t iv[KM_GCM_IV_MAX]; /* a copy, because the HSM may overwrite it */
};

/* Translates `mech` and `param` for the HSM. `param` must outlive `ret`. Errors:
 * CKR_MECHANISM_INVALID, CKR_MECHANISM_PARAM_INVALID. */
CK_RV km_p11_translate_mechanism(const struct km_hsm_conf *conf, const struct km_mech *mech,
                                 const Kmw__Mechanism *param, bool is_part,
                                 struct km_p11_mechanism *ret, struct km_error *error);

/* Like km_p11_translate_mechanism, for C_WrapKey and C_UnwrapKey. */
CK_RV km_p11_translate_wrapping(const struct km_hsm_conf *conf, const struct km_mech *mech,
                                const Kmw__Mechanism *param, struct km_p11_mechanism *ret,
                                struct km_error *error);

/* True if keymoot can use keys of this type with a mechanism that the HSM lists. `allowed` is
 * the key's CKA_ALLOWED_MECHANISMS, or NULL. */
bool km_p11_can_use_key_type(const struct km_p11 *p11, CK_KEY_TYPE type,
                             const ProtobufCBinaryData *allowed);

/* KM_BE_UNSUPPORTED, with the remedy, if the quirks rule out `mech`, which the HSM may list. */
enum km_backend_result km_p11_check_offered(const struct km_hsm_conf *conf,
                                            const struct km_mech *mech, struct km_error *error);

/* --- finding the public key of a private key (ec_pubkey_recover.c) --- */

/* Recovers the public point of an EC private key that may sign, and adds it to `ret` as
 * CKA_EC_POINT, without DER encoding. */
CK_RV km_p11_ec_point(struct km_p11 *p11, CK_OBJECT_HANDLE key,
                      const struct km_param_set *param_set, Kml__Metadata *ret,
                      struct km_error *error);

/* Pairwise consistency test: `key`, which must be allowed to sign, signs a random message, and
 * `public_key` verifies it. Errors: CKR_WRAPPED_KEY_INVALID, CKR_HOST_MEMORY, the HSM's. */
CK_RV km_p11_check_rsa_pair(struct km_p11 *p11, CK_OBJECT_HANDLE key, EVP_PKEY *public_key,
                            struct km_error *error);
