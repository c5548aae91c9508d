/* SPDX-License-Identifier: Apache-2.0
 *
 * The tables of mechanisms, hashes and secret key types. Constant; any thread.
 */
#include "common/pkcs11/mech.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"

#include <openssl/opensslv.h>
#include <string.h>

/* clang-format off */
static const struct km_mech table[] = {
#define KM_MECH(type, key_type, flags, min, max, scheme, param, digest, md) \
    {type, #type, key_type, flags, min, max, KM_MS_##scheme, KM_MP_##param, digest, md},
#include "common/pkcs11/mech.def"
#undef KM_MECH
};
/* clang-format on */

const struct km_hash km_hashes[KM_HASHES] = {
#define KM_HASH(digest, mgf, md, len, oid) {digest, mgf, md, len, oid},
#include "common/pkcs11/hash.def"
#undef KM_HASH
};

const struct km_mech *km_mech(CK_MECHANISM_TYPE type)
{
    for (size_t i = 0; i < KM_COUNT(table); i++)
        if (table[i].type == type)
            return &table[i];
    return NULL;
}

const struct km_mech *km_mech_generator(CK_KEY_TYPE key_type)
{
    for (size_t i = 0; i < KM_COUNT(table); i++)
        if ((table[i].flags & (CKF_GENERATE | CKF_GENERATE_KEY_PAIR)) &&
            table[i].param == KM_MP_NONE && table[i].key_type == key_type)
            return &table[i];
    return NULL;
}

const struct km_mech *km_mechs(size_t *ret_n)
{
    *ret_n = KM_COUNT(table);
    return table;
}

const char *km_mech_md(CK_MECHANISM_TYPE digest, size_t *ret_len)
{
    for (size_t i = 0; i < KM_HASHES; i++) {
        if (km_hashes[i].digest != digest)
            continue;
        if (ret_len)
            *ret_len = km_hashes[i].len;
        return km_hashes[i].md;
    }

    return NULL;
}

const char *km_mech_mgf_md(CK_RSA_PKCS_MGF_TYPE mgf)
{
    for (size_t i = 0; i < KM_HASHES && mgf != 0; i++)
        if (km_hashes[i].mgf == mgf)
            return km_hashes[i].md;
    return NULL;
}

const struct km_hash *km_hash_by_name(const char *md)
{
    for (size_t i = 0; i < KM_HASHES; i++)
        if (strcmp(km_hashes[i].md, md) == 0)
            return &km_hashes[i];
    return NULL;
}

/* How derivation mechanisms identify each hash; 0: the standard defines no identifier. */
static const struct {
    CK_ULONG x963;
    CK_ULONG one_step;
    CK_ULONG hmac;
    CK_ULONG derivation;
    CK_ULONG pbkdf2;
} kdf_ids[KM_HASHES] = {
    [KM_HASH_CKM_SHA_1] = {CKD_SHA1_KDF, CKD_SHA1_KDF_SP800, CKM_SHA_1_HMAC,
                           CKM_SHA1_KEY_DERIVATION, CKP_PKCS5_PBKD2_HMAC_SHA1},
    [KM_HASH_CKM_SHA224] = {CKD_SHA224_KDF, CKD_SHA224_KDF_SP800, CKM_SHA224_HMAC,
                            CKM_SHA224_KEY_DERIVATION, CKP_PKCS5_PBKD2_HMAC_SHA224},
    [KM_HASH_CKM_SHA256] = {CKD_SHA256_KDF, CKD_SHA256_KDF_SP800, CKM_SHA256_HMAC,
                            CKM_SHA256_KEY_DERIVATION, CKP_PKCS5_PBKD2_HMAC_SHA256},
    [KM_HASH_CKM_SHA384] = {CKD_SHA384_KDF, CKD_SHA384_KDF_SP800, CKM_SHA384_HMAC,
                            CKM_SHA384_KEY_DERIVATION, CKP_PKCS5_PBKD2_HMAC_SHA384},
    [KM_HASH_CKM_SHA512] = {CKD_SHA512_KDF, CKD_SHA512_KDF_SP800, CKM_SHA512_HMAC,
                            CKM_SHA512_KEY_DERIVATION, CKP_PKCS5_PBKD2_HMAC_SHA512},
    [KM_HASH_CKM_SHA512_224] = {0, 0, CKM_SHA512_224_HMAC, CKM_SHA512_224_KEY_DERIVATION,
                                CKP_PKCS5_PBKD2_HMAC_SHA512_224},
    [KM_HASH_CKM_SHA512_256] = {0, 0, CKM_SHA512_256_HMAC, CKM_SHA512_256_KEY_DERIVATION,
                                CKP_PKCS5_PBKD2_HMAC_SHA512_256},
    [KM_HASH_CKM_SHA3_224] = {CKD_SHA3_224_KDF, CKD_SHA3_224_KDF_SP800, CKM_SHA3_224_HMAC,
                              CKM_SHA3_224_KEY_DERIVATION, 0},
    [KM_HASH_CKM_SHA3_256] = {CKD_SHA3_256_KDF, CKD_SHA3_256_KDF_SP800, CKM_SHA3_256_HMAC,
                              CKM_SHA3_256_KEY_DERIVATION, 0},
    [KM_HASH_CKM_SHA3_384] = {CKD_SHA3_384_KDF, CKD_SHA3_384_KDF_SP800, CKM_SHA3_384_HMAC,
                              CKM_SHA3_384_KEY_DERIVATION, 0},
    [KM_HASH_CKM_SHA3_512] = {CKD_SHA3_512_KDF, CKD_SHA3_512_KDF_SP800, CKM_SHA3_512_HMAC,
                              CKM_SHA3_512_KEY_DERIVATION, 0},
};

static CK_ULONG kdf_id(enum km_mech_scheme scheme, size_t hash)
{
    switch (scheme) {
    case KM_MS_ECDH:
        return kdf_ids[hash].x963;
    case KM_MS_HKDF:
        return km_hashes[hash].digest;
    case KM_MS_HASH:
        return kdf_ids[hash].derivation;
    case KM_MS_PBKDF2:
        return kdf_ids[hash].pbkdf2;
    default:
        return kdf_ids[hash].hmac;
    }
}

const struct km_hash *km_kdf_hash(enum km_mech_scheme scheme, CK_ULONG id)
{
    for (size_t i = 0; i < KM_HASHES && id != 0; i++)
        if (kdf_id(scheme, i) == id || (scheme == KM_MS_ECDH && kdf_ids[i].one_step == id))
            return &km_hashes[i];
    return NULL;
}

bool km_kdf_is_one_step(CK_EC_KDF_TYPE kdf)
{
    const struct km_hash *hash = km_kdf_hash(KM_MS_ECDH, kdf);

    return hash && kdf_ids[hash - km_hashes].one_step == kdf;
}

bool km_mech_is_slow_cipher(const struct km_mech *mech)
{
    return mech->scheme == KM_MS_CFB8 || mech->scheme == KM_MS_KW || mech->scheme == KM_MS_KWP ||
           mech->scheme == KM_MS_KW_PKCS7;
}

bool km_mech_accepts_key_type(const struct km_mech *mech, CK_KEY_TYPE type)
{
    return mech->key_type == type || (mech->scheme == KM_MS_HMAC && type == CKK_GENERIC_SECRET);
}

/* The valid lengths of secret keys, in bytes. */
static const struct secret_type {
    CK_KEY_TYPE type;
    size_t min;
    size_t max;
    size_t step;
} secret_types[] = {
    {CKK_AES, 16, 32, 8},
    {CKK_AES_XTS, 32, 64, 32},
    {CKK_CHACHA20, 32, 32, 1},
    {CKK_GENERIC_SECRET, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA_1_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA224_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA256_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA384_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA512_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA512_224_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA512_256_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA3_224_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA3_256_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA3_384_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_SHA3_512_HMAC, 1, KM_GENERIC_SECRET_MAX, 1},
    {CKK_HKDF, 1, KM_GENERIC_SECRET_MAX, 1},
};

static const struct secret_type *secret_type(CK_KEY_TYPE type)
{
    for (size_t i = 0; i < KM_COUNT(secret_types); i++)
        if (secret_types[i].type == type)
            return &secret_types[i];
    return NULL;
}

bool km_secret_type_is_known(CK_KEY_TYPE type)
{
    return secret_type(type) != NULL;
}

bool km_secret_len_is_valid(CK_KEY_TYPE type, size_t len)
{
    const struct secret_type *row = secret_type(type);

    return row && len >= row->min && len <= row->max && (len - row->min) % row->step == 0;
}

CK_RV km_secret_len_refuse(struct km_error *error, CK_RV rv, CK_KEY_TYPE type, size_t len)
{
    const struct secret_type *row = secret_type(type);

    if (!row)
        return km_attr_refuse(error, rv, CKA_KEY_TYPE, KM_ATTR_IS_UNSUPPORTED);

    km_error_set(error, "CKA_VALUE has %zu bytes, but this CKA_KEY_TYPE needs %zu", len, row->min);
    if (row->max > row->min)
        km_error_amend(error, "%s to %zu", error->cause, row->max);
    if (row->step > 1)
        km_error_amend(error, "%s in steps of %zu", error->cause, row->step);

    error->rv = rv;
    return rv;
}

size_t km_secret_len_fixed(CK_KEY_TYPE type)
{
    const struct secret_type *row = secret_type(type);

    return row && row->min == row->max ? row->min : 0;
}
