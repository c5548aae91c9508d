/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds and validates public keys from attributes. The module and the server pass every public key
 * from an application through here. Nothing here is secret. No state; any thread.
 */
#pragma once

#include "common/pkcs11/param_set.h"

#include <openssl/param_build.h>

#define KM_RSA_PUBLIC_BITS_MAX 8192
#define KM_POINT_MAX 133 /* bytes of an uncompressed point on P-521 */
#define KM_POINT_DER_MAX (3 + KM_POINT_MAX)

/* Builds a key of the OpenSSL type `type` ("RSA", "EC", ...) from the components in `bld`.
 * `selection` is EVP_PKEY_PUBLIC_KEY or EVP_PKEY_KEYPAIR; `libctx` may be NULL for the default.
 * Returns NULL if OpenSSL rejects the components. The caller frees the key. */
EVP_PKEY *km_pkey_from(OSSL_LIB_CTX *libctx, const char *type, int selection, OSSL_PARAM_BLD *bld);

/* Checks the modulus and public exponent of an RSA key whose modulus must have `bits_min` to
 * `bits_max` bits. Errors: CKR_KEY_SIZE_RANGE, CKR_ATTRIBUTE_VALUE_INVALID. */
CK_RV km_rsa_check_public(const BIGNUM *n, const BIGNUM *e, int bits_min, int bits_max,
                          struct km_error *error);

/* Builds and validates the public key that the attributes describe. The caller frees `*ret`.
 * Errors: CKR_TEMPLATE_INCOMPLETE, CKR_CURVE_NOT_SUPPORTED, CKR_DOMAIN_PARAMS_INVALID,
 * CKR_ATTRIBUTE_VALUE_INVALID, CKR_KEY_SIZE_RANGE, CKR_KEY_TYPE_INCONSISTENT, CKR_HOST_MEMORY,
 * CKR_FUNCTION_FAILED. `error` may be NULL. */
CK_RV km_pubkey_build(OSSL_LIB_CTX *libctx, CK_KEY_TYPE key_type, const struct km_attr_source *from,
                      EVP_PKEY **ret, struct km_error *error);

/* Returns a pointer to the `param_set->public_len` raw bytes within a CKA_EC_POINT or public
 * CKA_VALUE, or NULL if it is malformed. A point may be wrapped in a DER OCTET STRING or not: the
 * standard wraps it only for CKK_EC, and applications use both forms. */
const uint8_t *km_public_value(const struct km_param_set *param_set, const uint8_t *value,
                               size_t len);

/* Writes the header of a DER OCTET STRING for a point of `len` bytes. Returns its length, 2 or 3.
 */
size_t km_point_der_header(uint8_t *ret, size_t len);

/* Returns the length in bytes of the key's signatures or RSA blocks, or 0 if the attributes do not
 * determine it. */
size_t km_pubkey_block_len(CK_KEY_TYPE key_type, const struct km_attr_source *from);
