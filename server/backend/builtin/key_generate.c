/* SPDX-License-Identifier: Apache-2.0
 *
 * Generates and imports keys, and computes the attributes that follow from them. Intermediate
 * numbers are in OpenSSL's heap and are wiped when freed; results are in struct km_secret.
 * Generating an RSA key can take seconds. No state; any thread.
 */
#include "server/backend/builtin/crypto.h"

#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "server/backend/backend.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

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
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_name(NULL, "RSA", NULL);
    int bits = (int)km_metadata_ulong(metadata, CKA_MODULUS_BITS, 0);
    EVP_PKEY *pkey = NULL;

    if (!ctx || !exponent)
        return NULL;

    KM_CLEANUP(km_bn_freep)
    BIGNUM *e = BN_bin2bn(exponent->value.data, (int)exponent->value.len, NULL);
    EVP_PKEY_CTX_set_cb(ctx, should_continue);
    if (!e || EVP_PKEY_keygen_init(ctx) != 1 || EVP_PKEY_CTX_set_rsa_keygen_bits(ctx, bits) != 1 ||
        EVP_PKEY_CTX_set1_rsa_keygen_pubexp(ctx, e) != 1 || EVP_PKEY_generate(ctx, &pkey) != 1)
        return NULL;
    return pkey;
}

/* FIPS 186-5 A.2.1: a random number 64 bits longer than the order n, modulo n-1, plus 1. */
static EVP_PKEY *generate_with_extra_bits(const struct km_param_set *param_set)
{
    KM_CLEANUP(km_ec_group_freep) EC_GROUP *group = km_curve_new(param_set);
    KM_CLEANUP(km_bn_freep) BIGNUM *c = km_secret_bn_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *d = km_secret_bn_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *n = BN_new();
    KM_CLEANUP(km_bn_ctx_freep) BN_CTX *ctx = BN_CTX_secure_new();

    if (group && c && d && n && ctx && EC_GROUP_get_order(group, n, ctx) == 1 &&
        BN_priv_rand(c, BN_num_bits(n) + 64, BN_RAND_TOP_ANY, BN_RAND_BOTTOM_ANY) == 1 &&
        BN_sub_word(n, 1) == 1 && BN_mod(d, c, n, ctx) == 1 && BN_add_word(d, 1) == 1)
        return km_ec_from_scalar(param_set, d);
    return NULL;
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
    if (mech->key_type == CKK_EC)
        return EVP_PKEY_Q_keygen(NULL, NULL, "EC", param_set->name);

    return EVP_PKEY_Q_keygen(NULL, NULL, param_set->name);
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
    if (km_metadata_put(metadata, type, from->value.data, from->value.len) != KM_OK)
        return CKR_HOST_MEMORY;
    return CKR_OK;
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
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = generate_by_mech(mech, public_metadata);
    CK_RV rv = pkey ? km_pair_describe(pkey, public_metadata, metadata) : CKR_FUNCTION_FAILED;

    if (rv == CKR_OK)
        rv = km_key_encode(pkey, ret_secret);
    ERR_clear_error();
    return rv;
}

CK_RV km_key_generate(const struct km_algorithms *crypto, const struct km_mech *mech,
                      Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                      struct km_secret *ret_secret)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;

    if ((mech->flags & CKF_GENERATE_KEY_PAIR) != 0)
        return public_metadata ? generate_pair(mech, public_metadata, metadata, ret_secret)
                               : CKR_TEMPLATE_INCOMPLETE;

    CK_ULONG len = km_metadata_ulong(metadata, CKA_VALUE_LEN, 0);
    if ((mech->flags & CKF_GENERATE) == 0 || len == 0 || len > KM_GENERIC_SECRET_MAX)
        return CKR_MECHANISM_INVALID;
    if (km_secret_new(&value, len) != KM_OK)
        return CKR_DEVICE_MEMORY;
    if (RAND_priv_bytes(value.data, (int)len) != 1)
        return CKR_FUNCTION_FAILED;

    KM_TRY(km_secret_describe(crypto, &value, metadata, &(struct km_error){0}));
    return km_value_encode(&value, ret_secret);
}

/* --- importing --- */

/* Makes `ret` borrow the CKA_VALUE among the secret attributes. False if there is none. */
static bool find_value(Kml__Attr *const *secrets, size_t n, struct km_secret *ret)
{
    for (size_t i = 0; i < n; i++) {
        if (secrets[i]->type == CKA_VALUE) {
            *ret = (struct km_secret){.data = secrets[i]->value.data, .len = secrets[i]->value.len};
            return true;
        }
    }

    return false;
}

/* The value of a private data object is opaque. */
static CK_RV import_data(Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret)
{
    struct km_secret value;

    if (!find_value(secrets, n, &value))
        return CKR_TEMPLATE_INCOMPLETE;
    if (value.len == 0 || value.len > KM_ATTR_VALUE_MAX)
        return CKR_ATTRIBUTE_VALUE_INVALID;

    return km_value_encode(&value, ret_secret);
}

static CK_RV import_secret(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                           Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret,
                           struct km_error *error)
{
    struct km_secret value;

    if (!find_value(secrets, n, &value))
        return km_attr_refuse(error, CKR_TEMPLATE_INCOMPLETE, CKA_VALUE, KM_ATTR_IS_MISSING);
    if (value.len == 0 || value.len > KM_GENERIC_SECRET_MAX)
        return km_secret_len_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, metadata->key_type,
                                    value.len);

    KM_TRY(km_secret_describe(crypto, &value, metadata, error));
    return km_value_encode(&value, ret_secret);
}

CK_RV km_key_import(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                    Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret,
                    struct km_error *error)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = NULL;

    if (metadata->class_ == CKO_DATA)
        return import_data(secrets, n, ret_secret);
    if (metadata->class_ == CKO_SECRET_KEY)
        return import_secret(crypto, metadata, secrets, n, ret_secret, error);
    if (metadata->class_ != CKO_PRIVATE_KEY)
        return CKR_ATTRIBUTE_VALUE_INVALID;

    CK_RV rv = km_pair_build(metadata, secrets, n, &pkey, error);
    if (rv == CKR_OK)
        rv = km_pubkey_describe(pkey, metadata, error);
    if (rv == CKR_OK)
        rv = km_key_encode(pkey, ret_secret);

    ERR_clear_error();
    return rv;
}
