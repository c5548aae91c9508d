/* SPDX-License-Identifier: Apache-2.0
 *
 * Inside the back end for HSMs: what runs where the library is. The child process hands in calls
 * (child.c); tests do it in their own process.
 *
 *     p11.c     opening, the table of calls, what an HSM's answer means, health
 *     record.c  a seal: what is in it, the tag that proves it
 *     key.c     from a record to a key in the HSM, and its cache
 *     make.c    new keys, imported, derived, moved to another key set
 *     wrap.c    C_WrapKey and C_UnwrapKey
 *     use.c     one operation with a key; which mechanisms an HSM offers
 */
#ifndef KM_BACKEND_PKCS11_CHILD_P11_H
#define KM_BACKEND_PKCS11_CHILD_P11_H

#include "server/backend/builtin/crypto.h"
#include "server/backend/key_cache.h"
#include "server/backend/pkcs11/child/keyset.h"
#include "server/backend/pkcs11/child/objects.h"
#include "server/backend/pkcs11/ipc/hsm.pb-c.h"
#include "server/object/hsm_seal_format.h"

struct km_p11 {
    struct km_library library;
    struct km_algorithms crypto;
    struct km_key_cache *cache;
    pthread_rwlock_t lock; /* of `sets` */
    pthread_mutex_t
        scan_lock; /* serializes km_keysets_find and changes of `sets`; taken before `lock` */
    struct km_keysets sets;
    atomic_llong looked_ms; /* when the sets were last looked for */
    pthread_mutex_t
        graves_lock; /* of keys that left the cache and wait to be destroyed outside of its locks */
    CK_OBJECT_HANDLE *graves;
    size_t n_graves, max_graves;
    pthread_mutex_t turn;   /* of a TPM: whose call it does */
    atomic_bool has_served; /* a TPM has made or used a key since this process began */
};

/* Opens library and token; `conf` must live as long. `error`: KM_HSM_MESSAGE_MAX bytes. Errors:
 * km_library_open's. */
enum km_err km_p11_open(const struct km_hsm_conf *conf, struct km_p11 **ret,
                        struct km_error *error) KM_CHECKED;
/* Logs in and finds the key sets. Errors: KM_ERR_DENIED (the PIN is refused or cannot be read:
 * never try again), KM_ERR_IO, KM_ERR_NOT_FOUND (no key set). */
enum km_err km_p11_login(struct km_p11 *p11, struct km_error *error) KM_CHECKED;
void km_p11_close(struct km_p11 *p11);

/* What a call answers. Its memory is malloc'ed; km_answer_clear wipes and frees it. */
struct km_answer {
    Kmh__Answer message;
    Kml__Object public_object, object;
    Kmh__Status status;
    struct km_error error; /* holds the text of message.reason */
    struct km_keyset_message
        key_sets; /* of `status`; last, because it is large and needs no clearing */
};
/* Does one call. `call` may be changed: heads are completed in place. */
void km_p11_call(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret);
void km_answer_clear(struct km_answer *answer);

typedef enum km_backend_result km_p11_op(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                         struct km_error *error);
km_p11_op km_p11_use, km_p11_offers, km_p11_generate, km_p11_import, km_p11_reseal, km_p11_rewrap,
    km_p11_prove, km_p11_derive, km_p11_wrap, km_p11_unwrap, km_p11_destroy;

/* What `rv` means to the service, with a reason; `what` was tried. For a general error the HSM is
 * asked whether it is well: then it is `if_well`. */
enum km_backend_result km_p11_judge(struct km_p11 *p11, CK_RV rv, const char *what,
                                    enum km_backend_result if_well, struct km_error *error);
/* A general error of a call that has nothing but a key to go wrong with: a TPM may have no place
 * left for another key, and its library no name for that. Then it is CKR_DEVICE_MEMORY, for which a
 * new process helps. */
CK_RV km_p11_name_full(const struct km_p11 *p11, CK_RV rv);
/* Token there and neither locked nor read-only, key set there, and it computes what it should. */
bool km_p11_is_well(struct km_p11 *p11);
/* A copy of the set (0: the newest). Unknown ones are looked for, at most once a second. False:
 * there is none. */
bool km_p11_set(struct km_p11 *p11, unsigned number, struct km_keyset *ret);

/* record.c. The tag is 32 bytes, made in the HSM. */
/* Sets the fingerprint of `metadata`, if it asks for one, to a hash of `key`: the secret wrapped
 * under KM_KR_SECRET, or its id in native mode. False if hashing or allocation fails. */
bool km_record_put_secret_id(struct km_p11 *p11, Kml__Metadata *metadata,
                             const ProtobufCBinaryData *key);
/* Makes the record of a key that is wrapped (or a token object's id): packs the metadata. `ret` is
 * malloc'ed. */
CK_RV km_record_make(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                     Kml__Metadata *metadata, Kmh__Seal__Form form, const ProtobufCBinaryData *key,
                     Kml__Object *ret);
/* Reads a seal, proves nothing. NULL: it is none. Free with kmh__seal__free_unpacked. */
Kmh__Seal *km_record_read(const Kml__Object *object);
/* Whether the record is what was made: reads it and asks the HSM. On KM_BE_OK `ret` is the seal and
 * `ret_set` its key set. */
enum km_backend_result km_record_open(struct km_p11 *p11, const Kml__Object *object,
                                      Kmh__Seal **ret, struct km_keyset *ret_set,
                                      struct km_error *error);

/* key.c. What becomes of a key in the HSM: used there; wrapped, then destroyed; the same after it
 * has signed (which proves its public key); read, then destroyed. */
enum km_key_fate { KM_KF_STAYS, KM_KF_WRAPPED, KM_KF_ASKED, KM_KF_READ };
struct km_key_text {
    CK_ULONG class, key_type, len;
    char label[KM_NATIVE_LABEL_SIZE];
};
/* What the HSM's key may do, as the metadata says. The template points into `text` and `metadata`.
 * Token objects (native mode) are found by the metadata's id. */
void km_key_template(const struct km_hsm_conf *conf, const Kml__Metadata *metadata, bool is_token,
                     enum km_key_fate fate, struct km_key_text *text, struct km_attrs *ret);
/* A reference to the record's key in the HSM (km_loaded_key_release). */
enum km_backend_result km_p11_load(struct km_p11 *p11, const Kml__Object *object,
                                   struct km_loaded_key **ret, struct km_error *error);
/* The KEK of a record with this metadata. `is_moved`: the one that unwraps it so that it can be
 * wrapped again. */
enum km_keyset_role km_record_kek(const Kml__Metadata *metadata, bool is_moved);
/* Unwraps the key of an opened record: a session object. `is_moved`: it can be wrapped again. */
CK_RV km_p11_unwrap_key(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                        const Kml__Metadata *metadata, const ProtobufCBinaryData *wrapped,
                        bool is_moved, CK_OBJECT_HANDLE *ret);
/* use.c. What an HSM is asked for. */
struct km_plan {
    CK_MECHANISM mechanism;
    union {
        CK_RSA_PKCS_PSS_PARAMS pss;
        CK_RSA_PKCS_OAEP_PARAMS oaep;
        CK_AES_CTR_PARAMS ctr;
        CK_GCM_PARAMS gcm;
    } param;
};
/* `param` must live as long as `ret`. Errors: CKR_MECHANISM_INVALID, CKR_MECHANISM_PARAM_INVALID.
 */
CK_RV km_p11_plan(const struct km_hsm_conf *conf, const struct km_mech *mech,
                  const Kmw__Mechanism *param, bool is_part, struct km_plan *ret);

/* make.c. Whether the HSM makes and wraps keys over this curve. */
bool km_p11_can_make(struct km_p11 *p11, const struct km_mech *mech, const uint8_t *oid,
                     size_t oid_len);
bool km_p11_is_native(const struct km_p11 *p11);
/* KM_BE_UNSUPPORTED with `rv` and the reason. */
enum km_backend_result km_p11_refuse(CK_RV rv, const char *why, struct km_error *error);
/* Why the HSM could not keep a key as the metadata says it is; NULL: it can. */
const char *km_p11_obstacle(const struct km_p11 *p11, const Kml__Metadata *metadata);
/* Programs may read such a key, so its value is the built-in back end's. */
bool km_p11_is_readable(const Kml__Metadata *metadata);
/* Makes the record of `key` under `set` without trying it. `ret` is malloc'ed. */
CK_RV km_p11_seal(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                  Kml__Metadata *metadata, CK_OBJECT_HANDLE key, Kml__Object *ret);
/* km_p11_seal followed by km_record_try. */
CK_RV km_p11_keep(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                  Kml__Metadata *metadata, CK_OBJECT_HANDLE key, Kml__Object *ret);
/* A key of these secret attributes, for `fate`. */
CK_RV km_p11_create(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kml__Metadata *metadata,
                    const Kmw__Template *secrets, bool is_token, enum km_key_fate fate,
                    CK_OBJECT_HANDLE *ret);
/* An attribute of an object in the HSM into the metadata; what the HSM does not tell is left out.
 */
CK_RV km_p11_copy_attr(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                       CK_ATTRIBUTE_TYPE type, Kml__Metadata *metadata);
/* CKA_CHECK_VALUE, unless the template said that none is wanted. */
CK_RV km_p11_describe_secret(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                             Kml__Metadata *metadata);
/* ECDH between `base` and the point in `param`, without a KDF. The caller frees `ret`, also on
 * failure. */
CK_RV km_p11_agree(struct km_p11 *p11, const struct km_loaded_key *base, const struct km_mech *mech,
                   const Kmw__Mechanism *param, struct km_secret *ret, struct km_error *error);
/* Unpacks what km_key_import makes; km_p11_secrets_free wipes it. */
void km_p11_secrets_free(Kmw__Template *t);

/* record_try.c. Loads a new record from its bytes, bypassing the cache, and shows that it holds the
 * same key as `predecessor` or, if that is NULL, as the object `original`. With neither, only the
 * tag is verified. On failure, frees and empties `record`. Errors: KM_CKR_RECORD_FAILED, the HSM's.
 */
CK_RV km_record_try(struct km_p11 *p11, Kml__Object *record, const Kml__Object *predecessor,
                    CK_OBJECT_HANDLE original);
#define KM_CKR_RECORD_FAILED (CKR_VENDOR_DEFINED | 0x4B4D0001) /* ends in km_p11_judge */
/* Finds or unwraps the key of an opened record, with the uses that `metadata` permits. `*ret` is
 * KM_NO_OBJECT if the token object is missing. The caller destroys an unwrapped key. */
CK_RV km_p11_fetch(struct km_p11 *p11, const struct km_keyset *set, const Kml__Metadata *metadata,
                   const Kmh__Seal *seal, CK_OBJECT_HANDLE *ret);
/* True if the public key in `metadata` verifies `signature` over the data of `signed_use`. */
bool km_p11_verifies(struct km_p11 *p11, const Kml__Metadata *metadata, const struct km_mech *mech,
                     const Kmw__Use *signed_use, const ProtobufCBinaryData *signature);

/* wrap.c. Whether keys leave an HSM by this mechanism, provided that it offers it. */
bool km_p11_wraps_by(const struct km_mech *mech);
/* recover.c. CKA_EC_POINT (bare) of an EC private key that may sign, into `ret`. */
CK_RV km_p11_ec_point(struct km_p11 *p11, CK_OBJECT_HANDLE key,
                      const struct km_param_set *param_set, Kml__Metadata *ret,
                      struct km_error *error);
/* Pairwise consistency test: `key`, which must be allowed to sign, signs a random message, and
 * `public_key` verifies it. Errors: CKR_WRAPPED_KEY_INVALID, CKR_HOST_MEMORY, the HSM's. */
CK_RV km_p11_check_rsa_pair(struct km_p11 *p11, CK_OBJECT_HANDLE key, EVP_PKEY *public_key,
                            struct km_error *error);

/* Destroys the keys that were dropped since; not under any lock. */
void km_p11_bury(struct km_p11 *p11);

#endif
