/* SPDX-License-Identifier: Apache-2.0
 *
 * OpenSSL algorithms, fetched once. OpenSSL 3 looks up names under a lock, which costs almost as
 * much as a P-256 signature.
 */
#pragma once

#include "common/crypto/symmetric.h"
#include "common/pkcs11/mech.h"
#include "common/util/error.h"

#include <openssl/evp.h>
#include <openssl/kdf.h>

/* Constant after opening; any thread. To use a MAC context, duplicate it and set its key. */
struct km_algorithms {
    EVP_MD *md[KM_HASHES]; /* in the order of hash.def */
    EVP_MAC_CTX *hmac[KM_HASHES];
    EVP_MAC_CTX *cmac[KM_AES_SIZES];
    struct km_symmetric symmetric;
    EVP_KDF *hkdf;
};

/* Fetches all algorithms from the default library context. Errors: KM_ERR_CRYPTO. */
enum km_err km_algorithms_open(struct km_algorithms *crypto) KM_CHECKED;

/* The same from `libctx`. */
enum km_err km_algorithms_open_in(OSSL_LIB_CTX *libctx, struct km_algorithms *crypto) KM_CHECKED;

/* Releases the algorithms. `crypto` may be zeroed or partly opened. */
void km_algorithms_close(struct km_algorithms *crypto);

/* Returns the index in `cmac` and `symmetric.aes` for an AES key of 16, 24 or 32 bytes. */
static inline size_t km_aes_size_index(size_t key_len)
{
    return (key_len - 16) / 8;
}

/* Returns the index of a digest mechanism (CKM_SHA256, ...) in `md` and `hmac`, or -1. */
int km_algorithms_hash_index(CK_MECHANISM_TYPE digest);

/* Returns the index of the hash that OpenSSL calls `md` (may be NULL), or -1. */
int km_algorithms_hash_index_by_name(const char *md);
