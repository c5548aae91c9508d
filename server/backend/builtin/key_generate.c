/* SPDX-License-Identifier: Apache-2.0
 *
 * Generates and imports keys, and computes the attributes that follow from them. Intermediate
 * numbers are in OpenSSL's heap and are wiped when freed; results are in struct km_secret.
 * Generating an RSA key can take seconds. No state; any thread.
 */
#include "common/util/try.h"
#include "server/backend/backend.h"
#include "server/backend/builtin/crypto.h"

#include "common/pkcs11/attr.h"
#include "server/object/metadata.h"
#include "server/object/pubkey.h"

#include <openssl/bn.h>
#include <openssl/crypto.h>
#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/rand.h>
#include <openssl/rsa.h>

#include <string.h>

/* --- generating --- */

static int should_continue(EVP_PKEY_CTX *ctx)
{
    (void)ctx;
    return !km_backend_is_canceled();
}

static EVP_PKEY *generate_rsa(const Kml__Metadata *metadata)
{
    const Kml__Attr *exponent = km_metadata_find(metadata, CKA_PUBLIC_EXPONENT);
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_name(NULL, "RSA", NULL);
    BIGNUM *e = exponent ? BN_bin2bn(exponent->value.data, (int)exponent->value.len, NULL) : NULL;
    EVP_PKEY *pkey = NULL;

    if (ctx)
        EVP_PKEY_CTX_set_cb(ctx, should_continue);
    if (!ctx || !e || EVP_PKEY_keygen_init(ctx) != 1 ||
        EVP_PKEY_CTX_set_rsa_keygen_bits(
            ctx, (int)km_metadata_ulong(metadata, CKA_MODULUS_BITS, 0)) != 1 ||
        EVP_PKEY_CTX_set1_rsa_keygen_pubexp(ctx, e) != 1 || EVP_PKEY_generate(ctx, &pkey) != 1)
        pkey = NULL;

    BN_free(e);
    EVP_PKEY_CTX_free(ctx);
    return pkey;
}

static EVP_PKEY *generate_named(const char *type, const char *group)
{
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_name(NULL, type, NULL);
    EVP_PKEY *pkey = NULL;

    if (!ctx || EVP_PKEY_keygen_init(ctx) != 1 ||
        (group && EVP_PKEY_CTX_set_group_name(ctx, group) != 1) ||
        EVP_PKEY_generate(ctx, &pkey) != 1)
        pkey = NULL;
    EVP_PKEY_CTX_free(ctx);
    return pkey;
}

/* FIPS 186-5 A.2.1: a random number 64 bits longer than the order n, modulo n-1, plus 1. */
static EVP_PKEY *generate_with_extra_bits(const struct km_param_set *param_set)
{
    EC_GROUP *group = EC_GROUP_new_by_curve_name(OBJ_sn2nid(param_set->name));
    BIGNUM *c = km_secret_bn_new();
    BIGNUM *d = km_secret_bn_new();
    BIGNUM *n = BN_new();
    BN_CTX *ctx = BN_CTX_secure_new();
    EVP_PKEY *pkey = NULL;

    if (group && c && d && n && ctx && EC_GROUP_get_order(group, n, ctx) == 1 &&
        BN_priv_rand(c, BN_num_bits(n) + 64, BN_RAND_TOP_ANY, BN_RAND_BOTTOM_ANY) == 1 &&
        BN_sub_word(n, 1) == 1) {
        if (BN_mod(d, c, n, ctx) == 1 && BN_add_word(d, 1) == 1)
            pkey = km_ec_from_scalar(param_set, d);
    }

    BN_CTX_free(ctx);
    BN_free(n);
    BN_clear_free(d);
    BN_clear_free(c);
    EC_GROUP_free(group);
    return pkey;
}

static EVP_PKEY *generate_by_mech(const struct km_mech *mech, const Kml__Metadata *public_metadata)
{
    const struct km_param_set *param_set = km_metadata_param_set(public_metadata);

    if (mech->key_type == CKK_RSA)
        return generate_rsa(public_metadata);
    if (!param_set)
        return NULL;
    if (mech->type == CKM_EC_KEY_PAIR_GEN_W_EXTRA_BITS)
        return generate_with_extra_bits(param_set);

    return mech->key_type == CKK_EC ? generate_named("EC", param_set->name)
                                    : generate_named(param_set->name, NULL);
}

/* The private key inherits the curve or parameter set in the form that the application gave for the
 * public key. */
static CK_RV copy_param_set(const Kml__Metadata *public_metadata, Kml__Metadata *metadata)
{
    CK_ATTRIBUTE_TYPE type = km_param_set_attr(metadata->key_type);
    const Kml__Attr *from = km_metadata_find(public_metadata, type);
    const Kml__Attr *existing = km_metadata_find(metadata, type);

    if (!from || (existing && existing->value.len > 0))
        return CKR_OK;
    return km_metadata_put(metadata, type, from->value.data, from->value.len) == KM_OK
               ? CKR_OK
               : CKR_HOST_MEMORY;
}

CK_RV km_pair_describe(const EVP_PKEY *pkey, Kml__Metadata *public_metadata,
                       Kml__Metadata *metadata)
{
    KM_TRY(km_pubkey_describe(pkey, public_metadata, NULL));
    KM_TRY(copy_param_set(public_metadata, metadata));
    return km_pubkey_describe(pkey, metadata, NULL);
}

static CK_RV generate_pair(const struct km_mech *mech, Kml__Metadata *public_metadata,
                           Kml__Metadata *metadata, struct km_secret *ret_secret)
{
    EVP_PKEY *pkey = generate_by_mech(mech, public_metadata);
    CK_RV rv = pkey ? km_pair_describe(pkey, public_metadata, metadata) : CKR_FUNCTION_FAILED;

    if (rv == CKR_OK)
        rv = km_key_encode(pkey, ret_secret);
    EVP_PKEY_free(pkey);
    ERR_clear_error();
    return rv;
}

CK_RV km_key_generate(const struct km_algorithms *crypto, const struct km_mech *mech,
                      Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                      struct km_secret *ret_secret)
{
    struct km_secret value = KM_SECRET_EMPTY;
    CK_ULONG len;
    CK_RV rv;

    if ((mech->flags & CKF_GENERATE_KEY_PAIR) != 0)
        return public_metadata ? generate_pair(mech, public_metadata, metadata, ret_secret)
                               : CKR_TEMPLATE_INCOMPLETE;

    len = km_metadata_ulong(metadata, CKA_VALUE_LEN, 0);
    if ((mech->flags & CKF_GENERATE) == 0 || len == 0 || len > KM_GENERIC_SECRET_MAX)
        return CKR_MECHANISM_INVALID;
    if (km_secret_new(&value, len) != KM_OK)
        return CKR_DEVICE_MEMORY;

    rv = RAND_priv_bytes(value.data, (int)len) == 1
             ? km_secret_describe(crypto, &value, metadata, &(struct km_error){0})
             : CKR_FUNCTION_FAILED;
    if (rv == CKR_OK)
        rv = km_value_encode(&value, ret_secret);
    km_secret_free(&value);
    return rv;
}

/* --- importing --- */

/* The first three bytes of an encrypted zero block for AES, and of the SHA-1 hash for other key
 * types (PKCS#11 v3.2 4.10.2). */
static bool check_value_of(const struct km_algorithms *crypto, const struct km_secret *value,
                           CK_KEY_TYPE type, uint8_t ret[3])
{
    static const uint8_t zeros[16];
    uint8_t out[EVP_MAX_MD_SIZE + 16];
    EVP_CIPHER_CTX *ctx = NULL;
    int n = 0;
    bool is_done;

    if (type == CKK_AES) {
        ctx = EVP_CIPHER_CTX_new();
        is_done = ctx &&
                  EVP_CipherInit_ex2(ctx, crypto->symmetric.aes[KM_AES_ECB][value->len / 8 - 2],
                                     value->data, NULL, 1, NULL) == 1 &&
                  EVP_CipherUpdate(ctx, out, &n, zeros, 16) == 1 && n == 16;
        EVP_CIPHER_CTX_free(ctx);
    } else {
        is_done = EVP_Digest(value->data, value->len, out, NULL, crypto->md[KM_HASH_CKM_SHA_1],
                             NULL) == 1;
    }

    if (is_done)
        memcpy(ret, out, 3);
    km_wipe(out, sizeof(out));
    return is_done;
}

CK_RV km_secret_describe(const struct km_algorithms *crypto, const struct km_secret *value,
                         Kml__Metadata *metadata, struct km_error *error)
{
    const Kml__Attr *given = km_metadata_find(metadata, CKA_CHECK_VALUE);
    uint8_t kcv[3];

    if (!km_secret_len_is_valid(metadata->key_type, value->len))
        return km_secret_len_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, metadata->key_type,
                                    value->len);
    /* XTS with equal key halves is insecure (SP 800-38E, FIPS 140 IG C.I). */
    if (metadata->key_type == CKK_AES_XTS &&
        CRYPTO_memcmp(value->data, value->data + value->len / 2, value->len / 2) == 0)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_VALUE,
                              "has two equal halves, which makes XTS insecure; use another key");
    if (km_metadata_ulong(metadata, CKA_VALUE_LEN, value->len) != value->len)
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_VALUE_LEN,
                              KM_ATTR_MISMATCHES_KEY);
    if (km_metadata_put_ulong(metadata, CKA_VALUE_LEN, value->len) != KM_OK)
        return CKR_DEVICE_MEMORY;
    if (given && given->value.len == 0) { /* an empty value requests no check value */
        km_metadata_remove(metadata, CKA_CHECK_VALUE);
        return CKR_OK;
    }

    if (!check_value_of(crypto, value, metadata->key_type, kcv))
        return CKR_FUNCTION_FAILED;
    if (given && (given->value.len != 3 || memcmp(given->value.data, kcv, 3) != 0))
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_CHECK_VALUE,
                              KM_ATTR_MISMATCHES_KEY);

    return km_metadata_put(metadata, CKA_CHECK_VALUE, kcv, 3) == KM_OK ? CKR_OK : CKR_DEVICE_MEMORY;
}

static const Kml__Attr *given_value(Kml__Attr *const *secrets, size_t n)
{
    for (size_t i = 0; i < n; i++)
        if (secrets[i]->type == CKA_VALUE)
            return secrets[i];
    return NULL;
}

/* The value of a private data object is opaque. */
static CK_RV import_data(Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret)
{
    const Kml__Attr *given = given_value(secrets, n);
    struct km_secret value = KM_SECRET_EMPTY;
    CK_RV rv;

    if (!given || given->value.len == 0 || given->value.len > KM_ATTR_VALUE_MAX)
        return !given ? CKR_TEMPLATE_INCOMPLETE : CKR_ATTRIBUTE_VALUE_INVALID;
    if (km_secret_new(&value, given->value.len) != KM_OK)
        return CKR_DEVICE_MEMORY;

    memcpy(value.data, given->value.data, given->value.len);
    rv = km_value_encode(&value, ret_secret);
    km_secret_free(&value);
    return rv;
}

static CK_RV import_secret(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                           Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret,
                           struct km_error *error)
{
    const Kml__Attr *given = given_value(secrets, n);
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;

    if (!given)
        return km_attr_refuse(error, CKR_TEMPLATE_INCOMPLETE, CKA_VALUE, KM_ATTR_IS_MISSING);
    if (given->value.len == 0 || given->value.len > KM_GENERIC_SECRET_MAX)
        return km_secret_len_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, metadata->key_type,
                                    given->value.len);
    if (km_secret_new(&value, given->value.len) != KM_OK)
        return CKR_DEVICE_MEMORY;

    memcpy(value.data, given->value.data, given->value.len);
    KM_TRY(km_secret_describe(crypto, &value, metadata, error));
    return km_value_encode(&value, ret_secret);
}

CK_RV km_key_import(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                    Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret,
                    struct km_error *error)
{
    EVP_PKEY *pkey = NULL;
    CK_RV rv;

    if (metadata->class_ == CKO_DATA)
        return import_data(secrets, n, ret_secret);
    if (metadata->class_ == CKO_SECRET_KEY)
        return import_secret(crypto, metadata, secrets, n, ret_secret, error);
    if (metadata->class_ != CKO_PRIVATE_KEY)
        return CKR_ATTRIBUTE_VALUE_INVALID;

    rv = km_pair_build(metadata, secrets, n, &pkey, error);
    if (rv == CKR_OK)
        rv = km_pubkey_describe(pkey, metadata, error);
    if (rv == CKR_OK)
        rv = km_key_encode(pkey, ret_secret);

    EVP_PKEY_free(pkey);
    ERR_clear_error();
    return rv;
}
