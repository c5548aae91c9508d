/* SPDX-License-Identifier: Apache-2.0
 *
 * Software cryptography on loaded keys, and the creation of keys. The built-in back
 * end uses all of it; the HSM process uses the parts that an HSM does not provide. Any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"
#include "common/crypto/algorithms.h"
#include "common/plaintext/key_value.h"
#include "common/object/object.pb-c.h"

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
