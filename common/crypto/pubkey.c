/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds public keys from attributes. A point that is not on its curve or an even modulus is
 * rejected here, before use. No state; any thread.
 */
#include "common/crypto/pubkey.h"

#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"

#include <openssl/bn.h>
#include <openssl/core_names.h>
#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <string.h>

#define RSA_BITS_MIN 1024    /* applications verify signatures of old certificates */
#define EXPONENT_BITS_MAX 64 /* limits the CPU time of a verification */
#define TAG_OCTETS 0x04
#define DER_HEADER_MAX 3

EVP_PKEY *km_pkey_from(OSSL_LIB_CTX *libctx, const char *type, int selection, OSSL_PARAM_BLD *bld)
{
    OSSL_PARAM *params = OSSL_PARAM_BLD_to_param(bld);
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_name(libctx, type, NULL);
    EVP_PKEY *pkey = NULL;

    if (!params || !ctx || EVP_PKEY_fromdata_init(ctx) != 1 ||
        EVP_PKEY_fromdata(ctx, &pkey, selection, params) != 1)
        pkey = NULL;
    EVP_PKEY_CTX_free(ctx);
    OSSL_PARAM_free(params);
    return pkey;
}

CK_RV km_rsa_check_public(const BIGNUM *n, const BIGNUM *e, int bits_min, int bits_max,
                          struct km_error *error)
{
    if (BN_num_bits(n) < bits_min || BN_num_bits(n) > bits_max)
        return km_fail_rv(error, CKR_KEY_SIZE_RANGE,
                          "CKA_MODULUS has %d bits" KM_REMEDY "use an RSA key of %d to %d bits",
                          BN_num_bits(n), bits_min, bits_max);
    if (!BN_is_odd(n))
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_MODULUS,
                              "is even" KM_REMEDY "check that it is big-endian");
    if (!BN_is_odd(e) || BN_is_one(e) || BN_num_bits(e) > EXPONENT_BITS_MAX)
        return km_fail_rv(
            error, CKR_ATTRIBUTE_VALUE_INVALID,
            "CKA_PUBLIC_EXPONENT must be odd, at least 3 and at most %d bits long" KM_REMEDY
            "use a key with 65537",
            EXPONENT_BITS_MAX);

    return CKR_OK;
}

static CK_RV build_rsa(OSSL_LIB_CTX *libctx, const struct km_attr_source *from, EVP_PKEY **ret,
                       struct km_error *error)
{
    const ProtobufCBinaryData *modulus = from->get(from->object, CKA_MODULUS);
    const ProtobufCBinaryData *exponent = from->get(from->object, CKA_PUBLIC_EXPONENT);

    if (!modulus || !exponent)
        return km_attr_refuse(error, CKR_TEMPLATE_INCOMPLETE,
                              modulus ? CKA_PUBLIC_EXPONENT : CKA_MODULUS, KM_ATTR_IS_MISSING);

    KM_CLEANUP(km_bn_freep) BIGNUM *n = BN_bin2bn(modulus->data, (int)modulus->len, NULL);
    KM_CLEANUP(km_bn_freep) BIGNUM *e = BN_bin2bn(exponent->data, (int)exponent->len, NULL);
    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();
    if (!bld || !n || !e)
        return CKR_HOST_MEMORY;

    KM_TRY(km_rsa_check_public(n, e, RSA_BITS_MIN, KM_RSA_PUBLIC_BITS_MAX, error));
    if (!OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_N, n) ||
        !OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_E, e))
        return CKR_HOST_MEMORY;

    *ret = km_pkey_from(libctx, "RSA", EVP_PKEY_PUBLIC_KEY, bld);
    return *ret ? CKR_OK : CKR_FUNCTION_FAILED;
}

size_t km_point_der_header(uint8_t *ret, size_t len)
{
    size_t n = 0;

    ret[n++] = TAG_OCTETS;
    if (len >= 0x80)
        ret[n++] = 0x81; /* the long form, with one byte of length */
    ret[n++] = (uint8_t)len;
    return n;
}

const uint8_t *km_public_value(const struct km_param_set *param_set, const uint8_t *value,
                               size_t len)
{
    uint8_t header[DER_HEADER_MAX] = {0};
    size_t header_len = 0;

    /* A point may also be wrapped in a DER OCTET STRING. */
    if (len != param_set->public_len && km_key_type_is_curve(param_set->key_type))
        header_len = km_point_der_header(header, param_set->public_len);
    if (len != header_len + param_set->public_len || memcmp(value, header, header_len) != 0)
        return NULL;

    const uint8_t *raw = value + header_len;
    if (param_set->key_type == CKK_EC && raw[0] != POINT_CONVERSION_UNCOMPRESSED)
        return NULL;

    return raw;
}

static EVP_PKEY *build_ec(OSSL_LIB_CTX *libctx, const struct km_param_set *param_set,
                          const uint8_t *point)
{
    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();

    if (!bld ||
        !OSSL_PARAM_BLD_push_utf8_string(bld, OSSL_PKEY_PARAM_GROUP_NAME, param_set->name, 0) ||
        !OSSL_PARAM_BLD_push_octet_string(bld, OSSL_PKEY_PARAM_PUB_KEY, point,
                                          param_set->public_len))
        return NULL;

    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = km_pkey_from(libctx, "EC", EVP_PKEY_PUBLIC_KEY, bld);
    if (!pkey)
        return NULL;

    KM_CLEANUP(km_pkey_ctx_freep)
    EVP_PKEY_CTX *check = EVP_PKEY_CTX_new_from_pkey(libctx, pkey, NULL);
    return check && EVP_PKEY_public_check(check) == 1 ? KM_TAKE(pkey) : NULL;
}

CK_RV km_pubkey_build(OSSL_LIB_CTX *libctx, CK_KEY_TYPE key_type, const struct km_attr_source *from,
                      EVP_PKEY **ret, struct km_error *error)
{
    EVP_PKEY *pkey = NULL;

    if (!km_key_type_is_asymmetric(key_type))
        return CKR_KEY_TYPE_INCONSISTENT;
    if (key_type == CKK_RSA) {
        CK_RV rv = build_rsa(libctx, from, ret, error);
        ERR_clear_error();
        return rv;
    }

    const ProtobufCBinaryData *params = from->get(from->object, km_param_set_attr(key_type));
    const ProtobufCBinaryData *value = from->get(from->object, km_public_attr(key_type));
    if (!params || !value)
        return km_attr_refuse(error, CKR_TEMPLATE_INCOMPLETE,
                              params ? km_public_attr(key_type) : km_param_set_attr(key_type),
                              KM_ATTR_IS_MISSING);

    KM_TRY(km_param_set_check(key_type, params->data, params->len, error));

    const struct km_param_set *param_set = km_param_set_find(key_type, params->data, params->len);
    const uint8_t *raw = km_public_value(param_set, value->data, value->len);
    if (!raw)
        return km_fail_rv(
            error, CKR_ATTRIBUTE_VALUE_INVALID,
            "%s is not in the form of a public key for %s" KM_REMEDY "give %s of %zu bytes",
            km_attr_name(km_public_attr(key_type)), param_set->name,
            key_type == CKK_EC ? "an uncompressed point" : "the raw key", param_set->public_len);
    if (key_type == CKK_EC)
        pkey = build_ec(libctx, param_set, raw);
    else
        pkey = EVP_PKEY_new_raw_public_key_ex(libctx, param_set->name, NULL, raw,
                                              param_set->public_len);

    ERR_clear_error();
    if (!pkey)
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                          "%s is not a valid public key for %s" KM_REMEDY "check it and %s",
                          km_attr_name(km_public_attr(key_type)), param_set->name,
                          km_attr_name(km_param_set_attr(key_type)));

    *ret = pkey;
    return CKR_OK;
}

size_t km_pubkey_block_len(CK_KEY_TYPE key_type, const struct km_attr_source *from)
{
    const struct km_param_set *param_set = km_param_set_of_object(key_type, from);
    size_t zeros = 0;

    if (key_type != CKK_RSA)
        return param_set ? param_set->signature_len : 0;

    const ProtobufCBinaryData *modulus = from->get(from->object, CKA_MODULUS);
    while (modulus && zeros < modulus->len && modulus->data[zeros] == 0)
        zeros++;
    return modulus ? modulus->len - zeros : 0;
}
