/* SPDX-License-Identifier: Apache-2.0
 *
 * The supported mechanisms, one row of mech.def each. The module uses the table for
 * C_GetMechanismList and C_GetMechanismInfo, and to decide what it computes itself. The server
 * checks every request against it.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_GENERIC_SECRET_MAX 512 /* bytes of a CKK_GENERIC_SECRET key */

/* The type of a mechanism's parameter. */
enum km_mech_param {
    KM_MP_NONE,
    KM_MP_PSS,
    KM_MP_OAEP,
    KM_MP_EDDSA,
    KM_MP_CONTEXT,      /* CK_SIGN_ADDITIONAL_CONTEXT, optional */
    KM_MP_HASH_CONTEXT, /* CK_HASH_SIGN_ADDITIONAL_CONTEXT */
    KM_MP_IV16,         /* an IV of 16 bytes */
    KM_MP_IV8,          /* an optional IV of 8 bytes */
    KM_MP_IV4,          /* an optional IV of 4 bytes */
    KM_MP_CTR,
    KM_MP_GCM,
    KM_MP_CCM,
    KM_MP_CHACHA20,
    KM_MP_CHACHA20_POLY1305,
    KM_MP_MAC_LEN, /* CK_MAC_GENERAL_PARAMS */

    /* Derivation and wrapping */
    KM_MP_ECDH,
    KM_MP_HKDF,
    KM_MP_SP800,
    KM_MP_SP800_FEEDBACK,
    KM_MP_PBKDF2,
    KM_MP_STRING,   /* CK_KEY_DERIVATION_STRING_DATA */
    KM_MP_CBC_DATA, /* CK_AES_CBC_ENCRYPT_DATA_PARAMS */
    KM_MP_HANDLE,   /* CK_OBJECT_HANDLE */
    KM_MP_BIT,      /* CK_EXTRACT_PARAMS */
    KM_MP_RSA_AES,
    KM_MP_COUNT
};

/* The padding, mode or algorithm that a mechanism uses. */
enum km_mech_scheme {
    KM_MS_NONE,  /* key generation, digest */
    KM_MS_PKCS1, /* RSASSA/RSAES PKCS#1 v1.5 */
    KM_MS_PSS,
    KM_MS_OAEP,
    KM_MS_RAW,     /* RSA without padding */
    KM_MS_ECDSA,   /* r || s, each as long as the order */
    KM_MS_MESSAGE, /* signs the whole message: EdDSA, ML-DSA, SLH-DSA */
    KM_MS_PREHASH, /* HashML-DSA, HashSLH-DSA */
    KM_MS_ECB,
    KM_MS_CBC,
    KM_MS_CBC_PAD,
    KM_MS_CTS,
    KM_MS_CTR,
    KM_MS_OFB,
    KM_MS_CFB8,
    KM_MS_CFB128,
    KM_MS_XTS,
    KM_MS_GCM,
    KM_MS_CCM,
    KM_MS_CHACHA20,
    KM_MS_CHACHA20_POLY1305,
    KM_MS_KW,       /* AES key wrap (SP 800-38F) */
    KM_MS_KWP,      /* AES key wrap with padding */
    KM_MS_KW_PKCS7, /* AES key wrap with PKCS#7 padding */
    KM_MS_HMAC,
    KM_MS_CMAC,
    KM_MS_GMAC,

    /* Derivation, wrapping and encapsulation */
    KM_MS_ECDH,
    KM_MS_HKDF,
    KM_MS_SP800_COUNTER,
    KM_MS_SP800_FEEDBACK,
    KM_MS_SP800_DOUBLE,
    KM_MS_PBKDF2,
    KM_MS_CONCAT_KEY,
    KM_MS_CONCAT_DATA,
    KM_MS_DATA_CONCAT,
    KM_MS_XOR,
    KM_MS_EXTRACT,
    KM_MS_ENCRYPT_DATA,
    KM_MS_HASH,
    KM_MS_SHAKE,
    KM_MS_RSA_AES_WRAP,
    KM_MS_KEM, /* ML-KEM */
    KM_MS_COUNT
};

struct km_mech {
    CK_MECHANISM_TYPE type;
    const char *name;     /* "CKM_ECDSA_SHA256" */
    CK_KEY_TYPE key_type; /* KM_KEY_TYPE_ANY (attr.h) for digests and most derivations */
    CK_FLAGS flags;       /* CKF_SIGN, ..., as in C_GetMechanismInfo */
    CK_ULONG min;         /* key size, in the standard's unit for this mechanism */
    CK_ULONG max;
    enum km_mech_scheme scheme;
    enum km_mech_param param;

    /* The hash that is applied to the message first, or CK_UNAVAILABLE_INFORMATION. For a digest
     * mechanism, its own type. */
    CK_MECHANISM_TYPE digest;

    /* OpenSSL's name of that hash, or of the hash in an HMAC or PREHASH scheme. May be NULL. */
    const char *md;
};

/* Returns the row for `type`, or NULL if the mechanism is not supported. */
const struct km_mech *km_mech(CK_MECHANISM_TYPE type);

/* Returns the first mechanism that generates keys of `key_type` and has no parameter, or NULL. */
const struct km_mech *km_mech_generator(CK_KEY_TYPE key_type);

/* Returns the whole table, which has `*ret_n` rows. */
const struct km_mech *km_mechs(size_t *ret_n);

/* One row of hash.def. */
struct km_hash {
    CK_MECHANISM_TYPE digest;
    CK_RSA_PKCS_MGF_TYPE mgf; /* 0 if there is none */
    const char *md;           /* OpenSSL's name */
    size_t len;               /* bytes */
    uint8_t oid;              /* last byte of 2.16.840.1.101.3.4.2.x; 0 for SHA-1 */
};
enum km_hash_index {
#define KM_HASH(digest, mgf, md, len, oid) KM_HASH_##digest,
#include "common/pkcs11/hash.def"
#undef KM_HASH
    KM_HASHES
};
extern const struct km_hash km_hashes[KM_HASHES];

/* Returns the hash that OpenSSL calls `md`, or NULL. */
const struct km_hash *km_hash_by_name(const char *md);

/* Returns the hash that `id` selects in a derivation of `scheme`, or NULL. `id` is a CKD_*_KDF or
 * CKD_*_KDF_SP800 (ECDH), a digest mechanism (HKDF), a CKM_*_KEY_DERIVATION (HASH), a CKP_*
 * (PBKDF2) or a CKM_*_HMAC. */
const struct km_hash *km_kdf_hash(enum km_mech_scheme scheme, CK_ULONG id);

/* True for CKD_*_KDF_SP800, which select the one-step KDF of SP 800-56A instead of ANSI X9.63. */
bool km_kdf_is_one_step(CK_EC_KDF_TYPE kdf);

/* True if the cipher needs a dozen or more AES operations per block: CFB8 and key wrap. */
bool km_mech_is_slow_cipher(const struct km_mech *mech);

/* True if the mechanism works with keys of `type`. */
bool km_mech_accepts_key_type(const struct km_mech *mech, CK_KEY_TYPE type);

/* True if a secret key of `type` may be `len` bytes long. False for unsupported types. */
bool km_secret_len_is_valid(CK_KEY_TYPE type, size_t len);

/* Explains in `error` (not NULL) that a key of `type` cannot have `len` bytes. Returns `rv`. */
CK_RV km_secret_len_refuse(struct km_error *error, CK_RV rv, CK_KEY_TYPE type, size_t len);

/* True if `type` is a supported type of secret key. */
bool km_secret_type_is_known(CK_KEY_TYPE type);

/* Returns the length in bytes of secret keys of `type`, or 0 if it varies or the type is
 * unsupported. */
size_t km_secret_len_fixed(CK_KEY_TYPE type);

/* Returns OpenSSL's name ("SHA256") for a digest mechanism, or NULL. Stores the hash's length in
 * `*ret_len` unless that is NULL. */
const char *km_mech_md(CK_MECHANISM_TYPE digest, size_t *ret_len);

/* Returns OpenSSL's name for the hash of a mask generation function (CKG_MGF1_*), or NULL. */
const char *km_mech_mgf_md(CK_RSA_PKCS_MGF_TYPE mgf);
