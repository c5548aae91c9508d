/* SPDX-License-Identifier: Apache-2.0
 *
 * Software cryptography on loaded keys, and the creation and encoding of keys. The built-in back
 * end uses all of it; the HSM process uses the parts that an HSM does not provide. Any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"
#include "server/backend/algorithms.h"
#include "server/backend/loaded_key.h"
#include "common/object/object.pb-c.h"

#include <openssl/ec.h>
#include <openssl/objects.h>

/* OSSL_PKEY_PARAM_ML_KEM_SEED and OSSL_PKEY_PARAM_ML_DSA_SEED, which OpenSSL 3.0 lacks. */
#define KM_PKEY_PARAM_SEED "seed"
#define KM_RSA_BITS_MIN 1024 /* of a private key's modulus; the policy usually requires more */
#define KM_RSA_BITS_MAX 4096

/* Returns the input of the key operation: the data, or its hash if the mechanism hashes and the
 * client has not done so. ret->data points into `use` or `buffer`, and is never NULL. Errors:
 * CKR_FUNCTION_FAILED. */
CK_RV km_use_input(const struct km_algorithms *crypto, const struct km_mech *mech,
                   const Kmw__CryptoRequest *use, uint8_t buffer[EVP_MAX_MD_SIZE],
                   ProtobufCBinaryData *ret);

#define KM_DIGEST_INFO_MAX 19 /* bytes */

/* Writes the DigestInfo prefix that precedes the hash value (RFC 8017 9.2, note 1), and returns its
 * length. */
size_t km_digest_info(const struct km_hash *hash, uint8_t info[KM_DIGEST_INFO_MAX]);

#define KM_RSA_MODULUS_MAX 1024 /* bytes; longer than any DigestInfo */

/* Returns the input of the RSA signature primitive with the mechanism's padding: the data, its hash
 * or a DigestInfo. `ret` points into `use` or `buffer`. Errors: CKR_DATA_LEN_RANGE,
 * CKR_MECHANISM_PARAM_INVALID (the salt is too long for the key), CKR_FUNCTION_FAILED. */
CK_RV km_rsa_sign_input(const struct km_algorithms *crypto, const struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__CryptoRequest *use,
                        uint8_t buffer[KM_RSA_MODULUS_MAX], ProtobufCBinaryData *ret);

/* Performs `use`. The caller frees `*ret`; verification has no output. Errors: those of C_Sign,
 * C_Verify, C_Encrypt and C_Decrypt. */
typedef CK_RV km_use_fn(const struct km_algorithms *crypto, struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                        size_t *ret_len);
km_use_fn km_rsa_use;
km_use_fn km_ec_use;      /* ECDSA */
km_use_fn km_message_use; /* EdDSA, ML-DSA and SLH-DSA */
km_use_fn km_cipher_use;  /* encryption and decryption with secret keys */
km_use_fn km_mac_use;     /* signing and verification with secret keys */

/* Generates a key and adds the attributes that follow from it to the metadata. `public_metadata` is
 * NULL for a secret key. `*ret_secret` is the plaintext for the seal (key_encoding.c); the caller
 * frees it. Errors: those of C_GenerateKey and C_GenerateKeyPair. */
CK_RV km_key_generate(const struct km_algorithms *crypto, const struct km_mech *mech,
                      Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                      struct km_secret *ret_secret);

/* Like km_key_generate, for a key or private data object with the `n` given secret attributes.
 * Errors: those of C_CreateObject. */
CK_RV km_key_import(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                    Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret,
                    struct km_error *error);

/* Adds the attributes that follow from the public key to the metadata of both keys of a new pair.
 * Errors: those of km_pubkey_describe. */
CK_RV km_pair_describe(const EVP_PKEY *pkey, Kml__Metadata *public_metadata,
                       Kml__Metadata *metadata);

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
