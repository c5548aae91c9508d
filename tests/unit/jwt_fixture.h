/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes JWKs and JWTs with OpenSSL alone, including those that no JWT library would sign.
 */
#pragma once

#include <openssl/ec.h>
#include <openssl/evp.h>
#include <openssl/rsa.h>

struct jwt_text {
    char text[32768];
};

/* Appends `len` bytes in base64url, and then `suffix` as it is. */
void jwt_append(struct jwt_text *out, const void *data, size_t len, const char *suffix);

/* Returns the public JWK of an RSA or EC key, with further `members`, of which there must be one.
 */
struct jwt_text jwk_of(EVP_PKEY *key, const char *members);

/* Signs `len` bytes of the form HEADER\nCLAIMS with an RSA, EC or HMAC key. */
struct jwt_text jwt_sign(EVP_PKEY *key, const char *hash, const char *content, size_t len);
