/* SPDX-License-Identifier: Apache-2.0
 *
 * Inside the built-in back end: algorithms fetched once (OpenSSL 3 looks names up under a lock, at
 * a cost near that of a P-256 signature), keys loaded into memory, and what can be done with them.
 * Nobody outside server/hsm includes this.
 */
#ifndef KM_BACKEND_BUILTIN_CRYPTO_H
#define KM_BACKEND_BUILTIN_CRYPTO_H

#include "common/pkcs11/mech.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"
#include "server/backend/algorithms.h"
#include "server/backend/loaded_key.h"
#include "server/object/object.pb-c.h"

/* OSSL_PKEY_PARAM_ML_KEM_SEED and ..._ML_DSA_SEED, which OpenSSL 3.0 does not name */
#define KM_PKEY_PARAM_SEED "seed"
#define KM_RSA_BITS_MIN 2048 /* of a private key's modulus */
#define KM_RSA_BITS_MAX 4096

/* The message as the key gets it: hashed, if the mechanism hashes and the client did not.
 * `*ret_data` points into `use` or `buffer`. Errors: CKR_FUNCTION_FAILED. */
CK_RV km_use_input(const struct km_algorithms *crypto, const struct km_mech *mech,
                   const Kmw__Use *use, uint8_t buffer[EVP_MAX_MD_SIZE], const uint8_t **ret_data,
                   size_t *ret_len);

/* The DigestInfo of a hash (RFC 8017 9.2, note 1) but for the hash itself; returns its length. */
#define KM_DIGEST_INFO_MAX 19
size_t km_digest_info(const struct km_hash *hash, uint8_t info[KM_DIGEST_INFO_MAX]);

/* One operation. The result is malloc'ed; VERIFY has none. Errors: the CKR_ of C_Sign, C_Verify,
 * C_Encrypt and C_Decrypt. */
typedef CK_RV km_use_fn(const struct km_algorithms *crypto, struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__Use *use, uint8_t **ret,
                        size_t *ret_len);
km_use_fn km_rsa_use, km_ec_use, km_message_use;
/* Secret keys: every ENCRYPT and DECRYPT, every SIGN and VERIFY. */
km_use_fn km_cipher_use, km_mac_use;

/* Makes a key for the heads of a template, or takes one in, and completes the heads with what
 * follows from it. On success `*ret_secret` is what goes into the seal (keyform.c). Errors: the
 * CKR_ of C_GenerateKey(Pair) and C_CreateObject. */
CK_RV km_key_generate(const struct km_algorithms *crypto, const struct km_mech *mech,
                      Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                      struct km_secret *ret_secret);
CK_RV km_key_import(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                    Kml__Attr *const *secrets, size_t n, struct km_secret *ret_secret,
                    struct km_error *error);
/* Completes the heads of a new key pair with what follows from the public key. Errors:
 * km_pubkey_describe's. */
CK_RV km_pair_describe(const EVP_PKEY *pkey, Kml__Metadata *public_metadata,
                       Kml__Metadata *metadata);
/* Builds a private key from secret attributes and the metadata. Errors: CKR_TEMPLATE_INCOMPLETE,
 * CKR_ATTRIBUTE_VALUE_INVALID, CKR_KEY_SIZE_RANGE, CKR_CURVE_NOT_SUPPORTED,
 * CKR_DOMAIN_PARAMS_INVALID, CKR_FUNCTION_FAILED. */
CK_RV km_pair_build(const Kml__Metadata *metadata, Kml__Attr *const *secrets, size_t n,
                    EVP_PKEY **ret, struct km_error *error);
/* Whether a key pair from a client is consistent: RSA factors are primes, the public key
 * belongs to the secret. False also for NULL and for numbers too long to check in bounded time. */
bool km_pair_is_valid(EVP_PKEY *pkey, struct km_error *error);
/* A number for a secret value: OpenSSL uses its constant-time code for it and wipes its copies.
 * Free with BN_clear_free. NULL: out of memory. */
BIGNUM *km_secret_bn_new(void);
/* The same, holding the big-endian `value`. */
BIGNUM *km_secret_bn_decode(const ProtobufCBinaryData *value);
/* The CKK_EC key with the private value `d`; NULL when `d` is not in 1 .. order-1. */
EVP_PKEY *km_ec_from_scalar(const struct km_param_set *param_set, const BIGNUM *d);
/* Completes a secret key's metadata: CKA_VALUE_LEN, CKA_CHECK_VALUE. Errors:
 * CKR_ATTRIBUTE_VALUE_INVALID (they are there and disagree), ... */
CK_RV km_secret_describe(const struct km_algorithms *crypto, const struct km_secret *value,
                         Kml__Metadata *metadata);
/* What goes into the seal: a packed kmw.Template of the secret attributes. Errors:
 * CKR_DEVICE_MEMORY, CKR_FUNCTION_FAILED. */
CK_RV km_key_encode(const EVP_PKEY *pkey, struct km_secret *ret);
CK_RV km_value_encode(const struct km_secret *value, struct km_secret *ret);
/* And back to a key that can be used. Errors: CKR_FUNCTION_FAILED, CKR_HOST_MEMORY. */
CK_RV km_key_load(const Kml__Metadata *metadata, const struct km_secret *sealed,
                  struct km_loaded_key **ret);

#endif
