/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts public keys between object metadata and OpenSSL. Every public key passes through here,
 * so an invalid point or an even modulus is rejected before use. No state; any thread.
 */
#include "server/object/pubkey.h"

#include "common/pkcs11/attr.h"
#include "common/util/try.h"
#include "server/object/metadata.h"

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

static CK_RV put_if_consistent(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const void *value,
                               size_t len, struct km_error *error)
{
    const Kml__Attr *existing = km_metadata_find(metadata, type);

    if (existing && existing->value.len > 0 &&
        (existing->value.len != len || memcmp(existing->value.data, value, len) != 0))
        return refuse_mismatch(error, type);
    return km_metadata_put(metadata, type, value, len) == KM_OK ? CKR_OK : CKR_HOST_MEMORY;
}

/* An existing value may have leading zeros. The number is stored without them. */
static CK_RV put_number(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const EVP_PKEY *pkey,
                        const char *param, struct km_error *error)
{
    const Kml__Attr *existing = km_metadata_find(metadata, type);
    BIGNUM *number = NULL;
    BIGNUM *given = NULL;
    uint8_t bytes[KM_RSA_PUBLIC_BITS_MAX / 8];
    CK_RV rv = CKR_OK;

    if (EVP_PKEY_get_bn_param(pkey, param, &number) != 1 ||
        BN_num_bytes(number) > (int)sizeof(bytes)) {
        BN_free(number);
        return CKR_FUNCTION_FAILED;
    }

    if (existing && existing->value.len > 0) {
        given = BN_bin2bn(existing->value.data, (int)existing->value.len, NULL);
        if (!given || BN_cmp(given, number) != 0)
            rv = !given ? CKR_HOST_MEMORY : refuse_mismatch(error, type);
    }

    if (rv == CKR_OK &&
        km_metadata_put(metadata, type, bytes, (size_t)BN_bn2bin(number, bytes)) != KM_OK)
        rv = CKR_HOST_MEMORY;
    BN_free(given);
    BN_free(number);
    return rv;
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

    return km_metadata_put_ulong(metadata, CKA_MODULUS_BITS, bits) == KM_OK ? CKR_OK
                                                                            : CKR_HOST_MEMORY;
}

static bool get_public_value(const EVP_PKEY *pkey, const struct km_param_set *param_set,
                             uint8_t *ret)
{
    size_t len = param_set->public_len;

    if (param_set->key_type == CKK_EC)
        return EVP_PKEY_get_octet_string_param(pkey, OSSL_PKEY_PARAM_PUB_KEY, ret, len, &len) ==
                   1 &&
               len == param_set->public_len;
    return EVP_PKEY_get_raw_public_key(pkey, ret, &len) == 1 && len == param_set->public_len;
}

static CK_RV put_param_set(Kml__Metadata *metadata, const struct km_param_set *param_set,
                           struct km_error *error)
{
    CK_ATTRIBUTE_TYPE type = km_param_set_attr(param_set->key_type);
    const Kml__Attr *existing = km_metadata_find(metadata, type);
    enum km_err err;

    if (existing && existing->value.len > 0 && km_metadata_param_set(metadata) != param_set)
        return refuse_mismatch(error, type);
    if (existing &&
        (param_set->ckp != 0 || km_param_set_is_named(existing->value.data, existing->value.len)))
        return CKR_OK; /* keep the application's name for the curve */

    err = param_set->ckp != 0 ? km_metadata_put_ulong(metadata, type, param_set->ckp)
                              : km_metadata_put(metadata, type, param_set->oid, param_set->oid_len);
    return err == KM_OK ? CKR_OK : CKR_HOST_MEMORY;
}

/* Private EC keys get CKA_EC_POINT too, because applications read it from them. */
static CK_RV describe_by_param_set(const EVP_PKEY *pkey, Kml__Metadata *metadata,
                                   struct km_error *error)
{
    const struct km_param_set *param_set = km_param_set_of_pkey(pkey);
    CK_ATTRIBUTE_TYPE type = km_public_attr(metadata->key_type);
    const Kml__Attr *existing = type == CKA_VALUE && metadata->class_ != CKO_PUBLIC_KEY
                                    ? NULL
                                    : km_metadata_find(metadata, type);
    uint8_t value[DER_HEADER_MAX + PUBLIC_LEN_MAX];
    uint8_t *bare;
    const uint8_t *given;
    size_t prefix;

    if (!param_set || param_set->key_type != metadata->key_type ||
        param_set->public_len > PUBLIC_LEN_MAX)
        return CKR_CURVE_NOT_SUPPORTED;

    prefix = param_set->ckp == 0 ? km_point_der_header(value, param_set->public_len) : 0;
    bare = value + prefix;
    if (!get_public_value(pkey, param_set, bare))
        return CKR_FUNCTION_FAILED;
    if (existing && existing->value.len > 0) {
        given = km_public_value(param_set, existing->value.data, existing->value.len);
        if (!given || memcmp(given, bare, param_set->public_len) != 0)
            return refuse_mismatch(error, type);
    }

    KM_TRY(put_param_set(metadata, param_set, error));
    if ((type == CKA_VALUE && metadata->class_ != CKO_PUBLIC_KEY))
        return CKR_OK;

    return km_metadata_put(metadata, type, value, prefix + param_set->public_len) == KM_OK
               ? CKR_OK
               : CKR_HOST_MEMORY;
}

CK_RV km_pubkey_describe(const EVP_PKEY *pkey, Kml__Metadata *metadata, struct km_error *error)
{
    uint8_t *spki = NULL;
    int len;
    CK_RV rv = EVP_PKEY_is_a(pkey, "RSA") ? describe_rsa(pkey, metadata, error)
                                          : describe_by_param_set(pkey, metadata, error);

    if (rv != CKR_OK)
        return rv;

    len = i2d_PUBKEY(pkey, &spki);
    if (len <= 0)
        return CKR_FUNCTION_FAILED;

    rv = put_if_consistent(metadata, CKA_PUBLIC_KEY_INFO, spki, (size_t)len, error);
    OPENSSL_free(spki);
    return rv;
}

CK_RV km_pubkey_complete(Kml__Metadata *metadata, struct km_error *error)
{
    EVP_PKEY *pkey = NULL;
    CK_RV rv = km_pubkey_load(metadata, &pkey, error);

    if (rv == CKR_OK)
        rv = km_pubkey_describe(pkey, metadata, error);
    if (rv != CKR_OK && error)
        error->rv = rv;

    EVP_PKEY_free(pkey);
    return rv;
}
