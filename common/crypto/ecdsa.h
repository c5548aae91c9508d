/* SPDX-License-Identifier: Apache-2.0
 *
 * ECDSA signatures in PKCS#11 format: r followed by s, big-endian and of equal length (PKCS#11 v3.2
 * 6.3.1). Shared by the module and the server. Any thread.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"

#include <openssl/evp.h>
#include <stdint.h>

/* Signs `digest` with `ctx`, which is initialized for signing. Writes 2 * `order_len` bytes to
 * `ret`, where `order_len` is the length of the curve's order. Errors: CKR_FUNCTION_FAILED. */
CK_RV km_ecdsa_sign(EVP_PKEY_CTX *ctx, size_t order_len, const uint8_t *digest, size_t digest_len,
                    uint8_t *ret);

/* Verifies `signature` with `ctx`, which is initialized for verification. r and s may be shorter
 * than `order_len`. Errors: CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE, CKR_FUNCTION_FAILED. */
CK_RV km_ecdsa_verify(EVP_PKEY_CTX *ctx, size_t order_len, const uint8_t *digest, size_t digest_len,
                      const uint8_t *signature, size_t signature_len);

/* Converts `signature` to DER. Returns the length of `*ret`, which must be NULL before and which
 * the caller frees with OPENSSL_free. The result is not positive if memory runs out. */
int km_ecdsa_encode_der(const uint8_t *signature, size_t len, unsigned char **ret);
