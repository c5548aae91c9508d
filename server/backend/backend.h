/* SPDX-License-Identifier: Apache-2.0
 *
 * What does cryptography with keys: the only place where key material is plaintext (design D11). A
 * dozen functions; the built-in implementation is builtin.c (OpenSSL); HSMs through their PKCS#11
 * library come behind the same interface.
 *
 * Mechanism parameters and Use messages must have passed the checks of common/crypto/mech_param.h.
 *
 * A function that takes `error` stores the CK_RV of a failure in it, and a reason if there is more
 * to say than the result does. `error` must not be NULL.
 *
 * Threads: all functions on any thread, also at once. A call may take as long as the HSM takes.
 */
#ifndef KM_BACKEND_BACKEND_H
#define KM_BACKEND_BACKEND_H

#include "common/pkcs11/mech.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"
#include "server/backend/keyring.h"
#include "server/object/object.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* What a call came to; the service decides from it (facts: HSMs, error codes -> action). */
enum km_backend_result {
    KM_BE_OK,
    KM_BE_ARG, /* the caller's input: `rv` says which (CKR_DATA_LEN_RANGE, CKR_SIGNATURE_INVALID,
                  ...) */
    KM_BE_UNSUPPORTED, /* this back end cannot do that with this key */
    KM_BE_BAD_RECORD,  /* the seal does not fit its metadata: tampered, or another key */
    KM_BE_UNAVAILABLE, /* the back end is away; the server leaves key use */
    KM_BE_NO_SPACE,    /* the HSM is full */
    KM_BE_NO_MEMORY,   /* this server has none left; another one may */
    KM_BE_RETRY_OTHER, /* not here, perhaps at another server: a class of back end, a key set or a
                        key that this one has not got. For a missing key, `rv` is
                        CKR_KEY_HANDLE_INVALID
                      */
    KM_BE_DENIED,      /* the HSM's own policy refuses it */
};

/* Makes this thread's RSA generations in the built-in back end fail once `is_cancelled(arg)` is
 * true. NULL: never. */
void km_backend_set_cancel_check(bool (*is_cancelled)(const void *arg), const void *arg);
/* The result of this thread's check, or false if it has none. */
bool km_backend_is_cancelled(void);

/* Whether `mech` unwraps ciphertexts that an attacker has altered. Its failures must then not tell
 * bad padding from a bad key (Bleichenbacher, CRYPTO 1998; Vaudenay, EUROCRYPT 2002). */
bool km_unwrap_is_malleable(const struct km_mech *mech);
/* Sets the one reason for all such failures and returns CKR_WRAPPED_KEY_INVALID. */
CK_RV km_unwrap_refusal(struct km_error *error);

struct km_backend;

/* One C_DeriveKey. */
struct km_derivation {
    const Kml__Object *base, *other; /* `base` NULL: from a password (PBKDF2). `other`: a second
                                        key, or the one that is the salt; NULL: none */
    const struct km_mech *mech;
    const Kmw__Mechanism *param;
    size_t data_len; /* a data object's wish, which it has no attribute for; 0: none */
};

/* A new key as it comes out of a back end: attributes that follow from the key (CKA_MODULUS,
 * CKA_EC_POINT, CKA_VALUE_LEN, CKA_PUBLIC_KEY_INFO, CKA_CHECK_VALUE ...) are added to the heads by
 * the back end, then each metadata is packed and sealed. */
struct km_backend_ops {
    const char *class; /* "builtin" */
    void (*close)(struct km_backend *backend);

    /* Makes a key pair or a secret key. `public_metadata` (NULL for secret keys) and `metadata`
     * come with the template's attributes and go out completed; `ret_object[0]` is the public key
     * (no seal) and `ret_object[1]` the private or secret one. */
    enum km_backend_result (*generate)(struct km_backend *backend, const struct km_mech *mech,
                                       Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                                       Kml__Object *ret_public, Kml__Object *ret_secret,
                                       struct km_error *error);
    /* Takes in a key, or private data, whose secret attributes (wire attributes CKA_VALUE,
     * CKA_PRIVATE_EXPONENT ...) are in `secrets`; they are wiped by the caller. */
    enum km_backend_result (*import)(struct km_backend *backend, Kml__Metadata *metadata,
                                     Kml__Attr *const *secrets, size_t n, Kml__Object *ret,
                                     struct km_error *error);
    /* The same secret under a changed metadata (new version, other attributes). */
    enum km_backend_result (*reseal)(struct km_backend *backend, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error);
    /* Secret attributes in the clear, for objects whose attributes allow it; the caller checked
     * that. Values in `ret` are packed kmw.Template bytes. */
    enum km_backend_result (*reveal)(struct km_backend *backend, const Kml__Object *object,
                                     struct km_secret *ret, struct km_error *error);

    /* What it does with a mechanism: CKF_... of `mech->flags`, and the sizes of keys. False:
     * nothing. */
    bool (*mechanism_info)(struct km_backend *backend, const struct km_mech *mech,
                           CK_MECHANISM_INFO *ret);

    /* Uses a key. `object` identifies and proves it; loaded keys are cached by (id, version, hash
     * of seal). `data_is_digest`, `is_part` as in wire.proto. The result (malloc'ed, wiped and
     * freed by the caller with km_wipe and free) is the signature, or text. VERIFY: KM_BE_ARG with
     * CKR_SIGNATURE_INVALID when it is not. */
    enum km_backend_result (*use)(struct km_backend *backend, const Kml__Object *object,
                                  const struct km_mech *mech, const Kmw__Use *use, uint8_t **ret,
                                  size_t *ret_len, struct km_error *error);

    /* Keys from keys. Heads come with the template's attributes and go out completed, as from
     * `generate`; attributes were checked by the caller. derive: one object for each metadata; a
     * data object's (CKM_HKDF_DATA) has its value in the metadata and no seal. */
    enum km_backend_result (*derive)(struct km_backend *backend,
                                     const struct km_derivation *derivation,
                                     Kml__Metadata *const *heads, size_t n, Kml__Object *ret,
                                     struct km_error *error);
    /* `ret` (malloc'ed, the caller's): the wrapped key; an IV that was asked for (generate_iv) in
     * front of it. */
    enum km_backend_result (*wrap)(struct km_backend *backend, const Kml__Object *with,
                                   const Kml__Object *key, const struct km_mech *mech,
                                   const Kmw__Mechanism *param, uint8_t **ret, size_t *ret_len,
                                   struct km_error *error);
    enum km_backend_result (*unwrap)(struct km_backend *backend, const Kml__Object *with,
                                     const struct km_mech *mech, const Kmw__Mechanism *param,
                                     const ProtobufCBinaryData *wrapped, Kml__Metadata *metadata,
                                     Kml__Object *ret, struct km_error *error);
    enum km_backend_result (*encapsulate)(struct km_backend *backend, const Kml__Object *public_key,
                                          const struct km_mech *mech, const Kmw__Mechanism *param,
                                          Kml__Metadata *metadata, Kml__Object *ret,
                                          uint8_t **ret_ciphertext, size_t *ret_len,
                                          struct km_error *error);
    enum km_backend_result (*decapsulate)(struct km_backend *backend,
                                          const Kml__Object *private_key,
                                          const struct km_mech *mech, const Kmw__Mechanism *param,
                                          const ProtobufCBinaryData *ciphertext,
                                          Kml__Metadata *metadata, Kml__Object *ret,
                                          struct km_error *error);

    /* Drops what is kept in memory of an object that was destroyed or replaced (`object` as it
     * was), and of session objects that were made from it; unknown ones are fine. */
    void (*evict)(struct km_backend *backend, const Kml__Object *object);

    /* HMAC-SHA-256 of `data` under a key that only back ends of this cluster hold, one for each
     * purpose ("pin", "ticket"). */
    enum km_backend_result (*mac)(struct km_backend *backend, const char *purpose,
                                  const uint8_t *data, size_t len, uint8_t ret[32]);
    enum km_backend_result (*random)(struct km_backend *backend, uint8_t *ret, size_t len);
    /* KM_BE_OK while the back end can be used; called once a second. */
    enum km_backend_result (*probe)(struct km_backend *backend);
};
struct km_backend {
    const struct km_backend_ops *ops;
    const struct km_hsm_ops *hsm_ops; /* see hsm.h; NULL unless this is an HSM's back end */
    struct km_keyring *keyring; /* owned by the built-in back end; NULL in an HSM's back end */
};

/* Checks a "ticket" or "session" MAC in constant time. One made under an old master key is valid
 * until that key is retired. Errors: KM_ERR_DENIED (not ours), KM_ERR_CLOSED (the back end failed).
 */
enum km_err km_backend_verify_mac(struct km_backend *backend, const char *purpose,
                                  const uint8_t *data, size_t len,
                                  const uint8_t mac[32]) KM_CHECKED;

/* How long a use takes with such a key where this machine computes, and so which thread does it
 * (op_use.c). */
enum km_cost_class {
    KM_COST_LOW,    /* about as long as a request costs without it */
    KM_COST_MEDIUM, /* well below a millisecond: private RSA operations of the usual sizes */
    KM_COST_HIGH,   /* longer, or nobody knows */
};
enum km_cost_class km_mech_cost_class(const struct km_mech *mech, const Kml__Metadata *metadata,
                                      const Kmw__Use *use);

#endif
