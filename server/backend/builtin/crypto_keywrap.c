/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts keys to and from the bytes that wrapping mechanisms encrypt. Unwrapped bytes are as
 * untrusted as an imported key: their length, type and consistency are checked. No state; any
 * thread.
 */
#include "server/backend/builtin/derive_wrap.h"

#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/x509.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/x509.h>

#include <string.h>

KM_DEFINE_CLEANUP(pkcs8_freep, PKCS8_PRIV_KEY_INFO, PKCS8_PRIV_KEY_INFO_free)

static CK_RV copy_to_secret(const uint8_t *data, size_t len, struct km_secret *ret)
{
    return km_secret_new_from(ret, data, len) == KM_OK ? CKR_OK : CKR_DEVICE_MEMORY;
}

CK_RV km_key_export(const struct km_loaded_key *key, struct km_secret *ret)
{
    unsigned char *der = NULL;

    if (key->class == CKO_SECRET_KEY)
        return copy_to_secret(key->raw.data, key->raw.len, ret);
    if (key->class != CKO_PRIVATE_KEY)
        return CKR_KEY_NOT_WRAPPABLE;

    KM_CLEANUP(pkcs8_freep) PKCS8_PRIV_KEY_INFO *info = EVP_PKEY2PKCS8(key->pkey);
    int len = info ? i2d_PKCS8_PRIV_KEY_INFO(info, &der) : -1;
    ERR_clear_error();
    if (len <= 0)
        return CKR_KEY_NOT_WRAPPABLE;

    CK_RV rv = copy_to_secret(der, (size_t)len, ret);
    OPENSSL_clear_free(der, (size_t)len);
    return rv;
}

static CK_RV import_secret_key(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                               const struct km_secret *bytes, bool is_padded,
                               struct km_secret *ret_secret, struct km_error *error)
{
    CK_ULONG len = km_metadata_ulong(metadata, CKA_VALUE_LEN, bytes->len);
    const struct km_secret value = {.data = bytes->data, .len = len}; /* borrowed */

    if (len == 0 || len > bytes->len || (len < bytes->len && !is_padded))
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_VALUE_LEN,
                              KM_ATTR_MISMATCHES_KEY);

    CK_RV rv = km_secret_describe(crypto, &value, metadata, error);
    if (rv == CKR_ATTRIBUTE_VALUE_INVALID && !km_metadata_find(metadata, CKA_CHECK_VALUE))
        return CKR_WRAPPED_KEY_LEN_RANGE; /* invalid length for this key type */

    return rv == CKR_OK ? km_value_encode(&value, ret_secret) : rv;
}

/* Checks the key's type, size and consistency. */
static CK_RV check_pair(EVP_PKEY *pkey, const Kml__Metadata *metadata, struct km_error *error)
{
    const struct km_param_set *param_set = km_param_set_of_pkey(pkey);
    bool is_rsa = EVP_PKEY_is_a(pkey, "RSA");

    if (!is_rsa && !param_set && EVP_PKEY_is_a(pkey, "EC"))
        return km_param_set_refuse_curve(error, CKR_CURVE_NOT_SUPPORTED, CKK_EC);
    if (!is_rsa && !param_set)
        return km_fail_rv(error, CKR_WRAPPED_KEY_INVALID,
                          "the wrapped key has the unsupported type %s" KM_REMEDY
                          "see the mechanism list",
                          EVP_PKEY_get0_type_name(pkey));
    if ((is_rsa ? CKK_RSA : param_set->key_type) != metadata->key_type)
        return km_fail_rv(error, CKR_WRAPPED_KEY_INVALID,
                          "CKA_KEY_TYPE does not match the wrapped %s key" KM_REMEDY "correct it",
                          EVP_PKEY_get0_type_name(pkey));

    if (is_rsa)
        KM_TRY(km_rsa_check_unwrapped(pkey, error));

    return km_pair_is_valid(pkey, error) ? CKR_OK : CKR_WRAPPED_KEY_INVALID;
}

/* OpenSSL remembers how a key was encoded, and its fingerprint must not depend on that. Replaces
 * a checked key by the same key with a named curve and an uncompressed point. */
static CK_RV normalize_ec(EVP_PKEY **pkey)
{
    BIGNUM *scalar = km_secret_bn_new();
    EVP_PKEY *normalized = NULL;

    if (scalar && EVP_PKEY_get_bn_param(*pkey, OSSL_PKEY_PARAM_PRIV_KEY, &scalar) == 1)
        normalized = km_ec_from_scalar(km_param_set_of_pkey(*pkey), scalar);
    BN_clear_free(scalar);
    if (!normalized)
        return CKR_FUNCTION_FAILED;

    EVP_PKEY_free(*pkey);
    *pkey = normalized;
    return CKR_OK;
}

bool km_is_semiblock_padding(const unsigned char *p, const unsigned char *end)
{
    bool is_short = end - p < 8;

    while (p < end && *p == 0)
        p++;
    return is_short && p == end;
}

/* PKCS#8 encodes its own length, so padding after it can be ignored. */
static CK_RV import_private_key(Kml__Metadata *metadata, const struct km_secret *bytes,
                                bool is_padded, struct km_secret *ret_secret,
                                struct km_error *error)
{
    const unsigned char *p = bytes->data;
    KM_CLEANUP(pkcs8_freep)
    PKCS8_PRIV_KEY_INFO *info = d2i_PKCS8_PRIV_KEY_INFO(NULL, &p, (long)bytes->len);
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = info ? km_x509_decode_private_key(info) : NULL;

    if (!info)
        return km_fail_rv(
            error, CKR_WRAPPED_KEY_INVALID,
            "the wrapped key is not a PKCS#8 PrivateKeyInfo" KM_REMEDY
            "check CKA_CLASS, or convert it with `openssl pkcs8 -topk8 -nocrypt -outform DER`");
    if (!is_padded && !km_is_semiblock_padding(p, bytes->data + bytes->len))
        return km_fail_rv(error, CKR_WRAPPED_KEY_INVALID,
                          "the wrapped PKCS#8 key is followed by other data" KM_REMEDY
                          "wrap only the key");
    if (!pkey)
        return km_fail_rv(error, CKR_WRAPPED_KEY_INVALID,
                          "the wrapped PKCS#8 key is malformed, too long, or has an unsupported "
                          "curve or algorithm, such as DSA" KM_REMEDY
                          "check it with `openssl pkey`");

    KM_TRY(check_pair(pkey, metadata, error));
    if (metadata->key_type == CKK_EC)
        KM_TRY(normalize_ec(&pkey));
    KM_TRY(km_pubkey_describe(pkey, metadata, error));
    return km_key_encode(pkey, ret_secret);
}

CK_RV km_key_import_unwrapped(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                              const struct km_secret *bytes, bool is_padded,
                              struct km_secret *ret_secret, struct km_error *error)
{
    if (metadata->class_ == CKO_SECRET_KEY)
        return import_secret_key(crypto, metadata, bytes, is_padded, ret_secret, error);

    CK_RV rv = import_private_key(metadata, bytes, is_padded, ret_secret, error);
    ERR_clear_error();
    return rv;
}
