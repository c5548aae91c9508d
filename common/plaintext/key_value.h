/* SPDX-License-Identifier: Apache-2.0
 *
 * The values of keys in plaintext: checking them, and encoding them for a seal or an import. For
 * the back ends' processes and the command line; keymootd must not link it. Any thread.
 */
#pragma once

#include "common/object/object.pb-c.h"
#include "common/pkcs11/mech.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"
#include "common/crypto/algorithms.h"
#include "common/plaintext/loaded_key.h"

#include <openssl/ec.h>
#include <openssl/objects.h>

/* OSSL_PKEY_PARAM_ML_KEM_SEED and OSSL_PKEY_PARAM_ML_DSA_SEED, which OpenSSL 3.0 lacks. */
#define KM_PKEY_PARAM_SEED "seed"
#define KM_RSA_BITS_MIN 1024 /* of a private key's modulus; the policy usually requires more */
#define KM_RSA_BITS_MAX 4096

/* Builds and validates a private key from its metadata and secret attributes. The caller frees
 * `*ret`, which must be NULL on entry. Errors: CKR_TEMPLATE_INCOMPLETE,
 * CKR_ATTRIBUTE_VALUE_INVALID, CKR_KEY_SIZE_RANGE, CKR_CURVE_NOT_SUPPORTED,
 * CKR_DOMAIN_PARAMS_INVALID, CKR_FUNCTION_FAILED. */
CK_RV km_pair_build(const Kml__Metadata *metadata, Kml__Attr *const *secrets, size_t n,
                    EVP_PKEY **ret, struct km_error *error);

/* True if a key pair from a client is consistent: the RSA factors are prime and the public key
 * matches the private key. False for numbers too long to check in bounded time. */
bool km_pair_is_valid(EVP_PKEY *pkey, struct km_error *error);

/* Checks the public numbers of an unwrapped RSA key against the limits for private keys. Errors:
 * CKR_WRAPPED_KEY_LEN_RANGE, CKR_WRAPPED_KEY_INVALID. */
CK_RV km_rsa_check_unwrapped(const EVP_PKEY *pkey, struct km_error *error);

/* Returns a number that OpenSSL processes in constant time and whose copies it wipes, or NULL if
 * out of memory. Free it with BN_clear_free. */
BIGNUM *km_secret_bn_new(void);

/* Like km_secret_bn_new, initialized with the big-endian `value`. */
BIGNUM *km_secret_bn_decode(const ProtobufCBinaryData *value);

/* Returns the group of a CKK_EC curve, which the caller frees, or NULL if out of memory. */
static inline EC_GROUP *km_curve_new(const struct km_param_set *param_set)
{
    return EC_GROUP_new_by_curve_name(OBJ_sn2nid(param_set->name));
}

/* Returns the CKK_EC key with the private scalar `d`, or NULL if `d` is not in 1 .. order-1. The
 * caller frees it. */
EVP_PKEY *km_ec_from_scalar(const struct km_param_set *param_set, const BIGNUM *d);

/* Like km_ec_from_scalar, with the given uncompressed `point`. Neither is checked. */
EVP_PKEY *km_ec_from_parts(const struct km_param_set *param_set, const BIGNUM *d,
                           const uint8_t *point);

/* Validates a secret key's value and adds CKA_VALUE_LEN and CKA_CHECK_VALUE to its metadata.
 * Errors: CKR_ATTRIBUTE_VALUE_INVALID (an invalid value or a wrong check value),
 * CKR_TEMPLATE_INCONSISTENT (a different CKA_VALUE_LEN), CKR_DEVICE_MEMORY, CKR_FUNCTION_FAILED. */
CK_RV km_secret_describe(const struct km_algorithms *crypto, const struct km_secret *value,
                         Kml__Metadata *metadata, struct km_error *error);

/* Encodes a private key for sealing, as a packed kmw.Template of its secret attributes. The caller
 * frees `ret`. Errors: CKR_DEVICE_MEMORY, CKR_FUNCTION_FAILED. */
CK_RV km_key_encode(const EVP_PKEY *pkey, struct km_secret *ret);

/* Like km_key_encode, for the CKA_VALUE of a secret key or data object. */
CK_RV km_value_encode(const struct km_secret *value, struct km_secret *ret);

/* Decodes the plaintext of a seal into a key with one reference. Errors: KM_ERR_CRYPTO,
 * KM_ERR_NOMEM. */
enum km_err km_key_load(const Kml__Metadata *metadata, const struct km_secret *encoded,
                        struct km_loaded_key **ret);

/* Builds a key with one reference from the public attributes of a public or private key. Errors:
 * KM_ERR_CORRUPT, KM_ERR_NOMEM. */
enum km_err km_public_key_load(const Kml__Metadata *metadata,
                               struct km_loaded_key **ret) KM_CHECKED;
