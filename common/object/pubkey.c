/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts public keys between object metadata and OpenSSL. Every public key passes through here,
 * so an invalid point or an even modulus is rejected before use. No state; any thread.
 */
#include "common/object/pubkey.h"

#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

#include <openssl/bn.h>
#include <openssl/core_names.h>
#include <openssl/x509.h>

#include <string.h>

#define PUBLIC_LEN_MAX 2592 /* ML-DSA-87 */
#define DER_HEADER_MAX 3

static const ProtobufCBinaryData *get_attr(const void *object, CK_ATTRIBUTE_TYPE type)
{
    return km_metadata_value(object, type);
}

const struct km_param_set *km_metadata_param_set(const Kml__Metadata *metadata)
{
    return km_param_set_of_object(metadata->key_type, &(struct km_attr_source){get_attr, metadata});
}

CK_RV km_pubkey_load(const Kml__Metadata *metadata, EVP_PKEY **ret, struct km_error *error)
{
    if (metadata->class_ != CKO_PUBLIC_KEY && metadata->class_ != CKO_PRIVATE_KEY)
        return CKR_KEY_TYPE_INCONSISTENT;
    return km_pubkey_build(NULL, metadata->key_type, &(struct km_attr_source){get_attr, metadata},
                           ret, error);
}

/* --- from a key to attributes --- */

static CK_RV refuse_mismatch(struct km_error *error, CK_ATTRIBUTE_TYPE type)
{
    return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, type, KM_ATTR_MISMATCHES_KEY);
}

static CK_RV put_bytes(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const void *value,
                       size_t len)
{
    return km_metadata_put(metadata, type, value, len) == KM_OK ? CKR_OK : CKR_HOST_MEMORY;
}

/* An existing value may have leading zeros. The number is stored without them. */
static CK_RV put_number(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const EVP_PKEY *pkey,
                        const char *param, struct km_error *error)
{
    const Kml__Attr *existing = km_metadata_find(metadata, type);
    KM_CLEANUP(km_bn_freep) BIGNUM *number = NULL;
    uint8_t bytes[KM_RSA_PUBLIC_BITS_MAX / 8];

    if (EVP_PKEY_get_bn_param(pkey, param, &number) != 1 ||
        BN_num_bytes(number) > (int)sizeof(bytes))
        return CKR_FUNCTION_FAILED;

    if (existing && existing->value.len > 0) {
        KM_CLEANUP(km_bn_freep)
        BIGNUM *given = BN_bin2bn(existing->value.data, (int)existing->value.len, NULL);
        if (!given)
            return CKR_HOST_MEMORY;
        if (BN_cmp(given, number) != 0)
            return refuse_mismatch(error, type);
    }

    return put_bytes(metadata, type, bytes, (size_t)BN_bn2bin(number, bytes));
}

static CK_RV describe_rsa(const EVP_PKEY *pkey, Kml__Metadata *metadata, struct km_error *error)
{
    CK_ULONG bits = (CK_ULONG)EVP_PKEY_get_bits(pkey);

    KM_TRY(put_number(metadata, CKA_MODULUS, pkey, OSSL_PKEY_PARAM_RSA_N, error));
    KM_TRY(put_number(metadata, CKA_PUBLIC_EXPONENT, pkey, OSSL_PKEY_PARAM_RSA_E, error));
    if (metadata->class_ != CKO_PUBLIC_KEY)
        return CKR_OK;
    if (km_metadata_ulong(metadata, CKA_MODULUS_BITS, bits) != bits)
        return refuse_mismatch(error, CKA_MODULUS_BITS);

    return km_metadata_put_ulong(metadata, CKA_MODULUS_BITS, bits) ? CKR_HOST_MEMORY : CKR_OK;
}

static bool get_public_value(const EVP_PKEY *pkey, const struct km_param_set *param_set,
                             uint8_t *ret)
{
    size_t len = param_set->public_len;

    if (param_set->key_type != CKK_EC)
        return EVP_PKEY_get_raw_public_key(pkey, ret, &len) == 1 && len == param_set->public_len;

    int status = EVP_PKEY_get_octet_string_param(pkey, OSSL_PKEY_PARAM_PUB_KEY, ret, len, &len);
    return status == 1 && len == param_set->public_len;
}

static CK_RV put_param_set(Kml__Metadata *metadata, const struct km_param_set *param_set,
                           struct km_error *error)
{
    CK_ATTRIBUTE_TYPE type = km_param_set_attr(param_set->key_type);
    bool is_curve = param_set->ckp == 0;
    const Kml__Attr *existing = km_metadata_find(metadata, type);

    if (existing && existing->value.len > 0 && km_metadata_param_set(metadata) != param_set)
        return refuse_mismatch(error, type);
    if (existing && (!is_curve || km_param_set_is_named(existing->value.data, existing->value.len)))
        return CKR_OK; /* keep the application's name for the curve */

    if (is_curve)
        return put_bytes(metadata, type, param_set->oid, param_set->oid_len);
    return km_metadata_put_ulong(metadata, type, param_set->ckp) ? CKR_HOST_MEMORY : CKR_OK;
}

/* Private EC keys get CKA_EC_POINT too, because applications read it from them. */
static CK_RV describe_by_param_set(const EVP_PKEY *pkey, Kml__Metadata *metadata,
                                   struct km_error *error)
{
    const struct km_param_set *param_set = km_param_set_of_pkey(pkey);
    CK_ATTRIBUTE_TYPE type = km_public_attr(metadata->key_type);
    const Kml__Attr *existing = km_metadata_find(metadata, type);
    uint8_t value[DER_HEADER_MAX + PUBLIC_LEN_MAX];

    if (!param_set || param_set->key_type != metadata->key_type ||
        param_set->public_len > PUBLIC_LEN_MAX)
        return CKR_CURVE_NOT_SUPPORTED;

    bool is_curve = param_set->ckp == 0;
    size_t prefix = is_curve ? km_point_der_header(value, param_set->public_len) : 0;
    if (!get_public_value(pkey, param_set, value + prefix))
        return CKR_FUNCTION_FAILED;

    /* The CKA_VALUE of a private key is its secret, so leave that attribute alone. */
    if (type == CKA_VALUE && metadata->class_ != CKO_PUBLIC_KEY)
        return put_param_set(metadata, param_set, error);

    if (existing && existing->value.len > 0) {
        const uint8_t *given =
            km_public_value(param_set, existing->value.data, existing->value.len);
        if (!given || memcmp(given, value + prefix, param_set->public_len) != 0)
            return refuse_mismatch(error, type);
    }

    KM_TRY(put_param_set(metadata, param_set, error));
    return put_bytes(metadata, type, value, prefix + param_set->public_len);
}

CK_RV km_pubkey_describe(const EVP_PKEY *pkey, Kml__Metadata *metadata, struct km_error *error)
{
    uint8_t *spki = NULL;

    if (EVP_PKEY_is_a(pkey, "RSA"))
        KM_TRY(describe_rsa(pkey, metadata, error));
    else
        KM_TRY(describe_by_param_set(pkey, metadata, error));

    int len = i2d_PUBKEY(pkey, &spki);
    if (len <= 0)
        return CKR_FUNCTION_FAILED;

    const ProtobufCBinaryData *given = km_metadata_value(metadata, CKA_PUBLIC_KEY_INFO);
    bool differs = given && given->len > 0 && !km_bytes_equal(*given, km_bytes(spki, (size_t)len));
    CK_RV rv = differs ? refuse_mismatch(error, CKA_PUBLIC_KEY_INFO)
                       : put_bytes(metadata, CKA_PUBLIC_KEY_INFO, spki, (size_t)len);

    OPENSSL_free(spki);
    return rv;
}

CK_RV km_pubkey_complete(Kml__Metadata *metadata, struct km_error *error)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = NULL;
    CK_RV rv = km_pubkey_load(metadata, &pkey, error);

    if (rv == CKR_OK)
        rv = km_pubkey_describe(pkey, metadata, error);
    if (rv != CKR_OK && error)
        error->rv = rv;

    return rv;
}
