/* SPDX-License-Identifier: Apache-2.0
 *
 * Cryptography that needs no secret key and runs in the application's process: digests,
 * signature verification and public-key encryption. Any thread.
 */
#pragma once

#include "common/crypto/algorithms.h"
#include "module/core/operation.h"

/* Creates the library context and fetches the digests. Must succeed before any other function
 * here is called. Returns false if out of memory. */
bool km_local_init(void);

/* Returns the module's OpenSSL library context. */
OSSL_LIB_CTX *km_local_context(void);

/* True if an operation of `kind` with `mech` uses only a public key and is therefore computed
 * here. */
bool km_local_computes(const struct km_mech *mech, enum km_operation_kind kind);

/* Returns the ciphers and MACs for bulk.c, or NULL if out of memory. The caller holds the module
 * lock. */
const struct km_algorithms *km_local_algorithms(void);

/* Starts a digest. `md` is a name from the mechanism table. The caller frees `*ret` with
 * EVP_MD_CTX_free. Errors: CKR_HOST_MEMORY, CKR_FUNCTION_FAILED. */
CK_RV km_local_digest(const char *md, EVP_MD_CTX **ret);

/* Returns the length in bytes of the digest `md`. */
size_t km_local_digest_len(const char *md);

/* Returns the length in bytes of the operation's signature, MAC or RSA block, or 0 if the key's
 * attributes do not determine it. */
size_t km_local_block_len(const struct km_operation *op);

/* Checks that the signature parameter suits the operation's key (common/crypto/signature.h).
 * Errors: CKR_MECHANISM_PARAM_INVALID, CKR_KEY_TYPE_INCONSISTENT. */
CK_RV km_local_check_param(const struct km_operation *op);

/* Builds the public key of a CKO_PUBLIC_KEY object. The caller frees `*ret` with EVP_PKEY_free.
 * Errors: as km_pubkey_build. */
CK_RV km_local_public_key(const Kmw__Object *object, EVP_PKEY **ret, struct km_error *error);

/* Encodes `key` as a DER SubjectPublicKeyInfo, which the caller frees. Errors: CKR_HOST_MEMORY,
 * CKR_FUNCTION_FAILED. */
CK_RV km_local_public_key_info(EVP_PKEY *key, uint8_t **ret, size_t *ret_len);

/* Verifies `signature` over `data`, which is the digest if the mechanism includes hashing.
 * Errors: CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE, CKR_DATA_LEN_RANGE. */
CK_RV km_local_verify(const struct km_operation *op, const uint8_t *data, size_t len,
                      const uint8_t *signature, size_t signature_len);

/* Recovers the data from an RSA signature and appends it to `ret`. Errors:
 * CKR_SIGNATURE_INVALID. */
CK_RV km_local_recover(const struct km_operation *op, const uint8_t *signature, size_t len,
                       struct km_buffer *ret);

/* Encrypts with an RSA public key and appends the result to `ret`. Errors: CKR_DATA_LEN_RANGE,
 * CKR_DATA_INVALID. */
CK_RV km_local_encrypt(const struct km_operation *op, const uint8_t *data, size_t len,
                       struct km_buffer *ret);

/* Generates random bytes for identifiers and IVs. Returns false if the generator fails. */
bool km_local_random(uint8_t *ret, size_t len);
