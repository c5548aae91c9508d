/* SPDX-License-Identifier: Apache-2.0
 *
 * OpenSSL 3's SHA256() and EVP_Digest() look the algorithm up and allocate memory. That can fail,
 * and takes longer than hashing a short input, so this file uses the older interface. Any thread.
 */
#include "common/util/sha256.h"

#include <openssl/crypto.h>
#include <openssl/sha.h>

#pragma GCC diagnostic ignored "-Wdeprecated-declarations"

void km_sha256(const void *data, size_t len, uint8_t ret[KM_SHA256_LEN])
{
    SHA256_CTX ctx;

    SHA256_Init(&ctx);
    SHA256_Update(&ctx, data, len);
    SHA256_Final(ret, &ctx);
    OPENSSL_cleanse(&ctx, sizeof(ctx));
}
