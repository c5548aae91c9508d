/* SPDX-License-Identifier: Apache-2.0
 *
 * OpenSSL 3 looks the algorithm up in each call of SHA256(), which takes longer than hashing a
 * short input. This file looks it up once. Any thread.
 */
#include "common/util/sha256.h"

#include <openssl/evp.h>

bool km_sha256(const void *data, size_t len, uint8_t ret[KM_SHA256_LEN])
{
    /* Never freed. Threads that race here get references to the same object. */
    static _Atomic(EVP_MD *) fetched;
    EVP_MD *md = fetched;

    if (!md)
        fetched = md = EVP_MD_fetch(NULL, "SHA256", NULL);
    return md && EVP_Digest(data, len, ret, NULL, md, NULL) == 1;
}
