/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks the value of a secret key, and computes the attributes that follow from it. No state; any
 * thread.
 */
#include "common/plaintext/key_value.h"

#include "common/object/metadata.h"
#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <openssl/crypto.h>

#include <string.h>

#define CHECK_VALUE_LEN 3
#define BLOCK_LEN 16

/* The first three bytes of an encrypted zero block for AES, and of the SHA-1 hash for other key
 * types (PKCS#11 v3.2 4.10.2). */
static bool check_value_of(const struct km_algorithms *crypto, const struct km_secret *value,
                           CK_KEY_TYPE type, uint8_t ret[CHECK_VALUE_LEN])
{
    static const uint8_t zeros[BLOCK_LEN];
    uint8_t out[EVP_MAX_MD_SIZE + BLOCK_LEN];
    int n = 0;
    bool is_done;

    if (type == CKK_AES) {
        KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
        is_done = ctx &&
                  EVP_CipherInit_ex2(
                      ctx, crypto->symmetric.aes[KM_AES_ECB][km_aes_size_index(value->len)],
                      value->data, NULL, 1 /* encrypt */, NULL) == 1 &&
                  EVP_CipherUpdate(ctx, out, &n, zeros, BLOCK_LEN) == 1 && n == BLOCK_LEN;
    } else {
        is_done = EVP_Digest(value->data, value->len, out, NULL, crypto->md[KM_HASH_CKM_SHA_1],
                             NULL) == 1;
    }

    if (is_done)
        memcpy(ret, out, CHECK_VALUE_LEN);
    km_wipe(out, sizeof(out));
    return is_done;
}

CK_RV km_secret_describe(const struct km_algorithms *crypto, const struct km_secret *value,
                         Kml__Metadata *metadata, struct km_error *error)
{
    const Kml__Attr *given = km_metadata_find(metadata, CKA_CHECK_VALUE);
    uint8_t kcv[CHECK_VALUE_LEN];

    if (!km_secret_len_is_valid(metadata->key_type, value->len))
        return km_secret_len_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, metadata->key_type,
                                    value->len);
    /* XTS with equal key halves is insecure (SP 800-38E, FIPS 140 IG C.I). */
    if (metadata->key_type == CKK_AES_XTS &&
        CRYPTO_memcmp(value->data, value->data + value->len / 2, value->len / 2) == 0)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_VALUE,
                              "has two equal halves, which makes XTS insecure" KM_REMEDY
                              "use another key");
    if (km_metadata_ulong(metadata, CKA_VALUE_LEN, value->len) != value->len)
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_VALUE_LEN,
                              KM_ATTR_MISMATCHES_KEY);
    if (km_metadata_put_ulong(metadata, CKA_VALUE_LEN, value->len) != KM_OK)
        return CKR_DEVICE_MEMORY;
    if (given && given->value.len == 0) { /* an empty value requests no check value */
        km_metadata_remove(metadata, CKA_CHECK_VALUE);
        return CKR_OK;
    }

    if (!check_value_of(crypto, value, metadata->key_type, kcv))
        return CKR_FUNCTION_FAILED;
    if (given && !km_bytes_equal(given->value, km_bytes(kcv, sizeof(kcv))))
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_CHECK_VALUE,
                              KM_ATTR_MISMATCHES_KEY);

    return km_metadata_put(metadata, CKA_CHECK_VALUE, kcv, sizeof(kcv)) ? CKR_DEVICE_MEMORY
                                                                        : CKR_OK;
}
