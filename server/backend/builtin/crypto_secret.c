/* SPDX-License-Identifier: Apache-2.0
 *
 * Operations with secret keys: HMAC, CMAC, GMAC, encryption and decryption. The _GENERAL mechanisms
 * truncate the MAC, and verification compares in constant time. A cipher's output is wiped on
 * failure, so plaintext with a wrong tag or padding is never returned. No state; any thread.
 */
#include "server/backend/builtin/crypto.h"

#include <openssl/crypto.h>
#include <openssl/err.h>
#include <stdlib.h>
#include <string.h>

static CK_RV compute(EVP_MAC_CTX *template, const struct km_loaded_key *key,
                     const ProtobufCBinaryData *data, uint8_t mac[EVP_MAX_MD_SIZE], size_t *ret_len)
{
    EVP_MAC_CTX *ctx = EVP_MAC_CTX_dup(template);
    bool is_done = ctx && EVP_MAC_init(ctx, key->raw.data, key->raw.len, NULL) == 1 &&
                   (data->len == 0 || EVP_MAC_update(ctx, data->data, data->len) == 1) &&
                   EVP_MAC_final(ctx, mac, ret_len, EVP_MAX_MD_SIZE) == 1;

    EVP_MAC_CTX_free(ctx);
    return is_done ? CKR_OK : CKR_FUNCTION_FAILED;
}

/* GMAC is the GCM tag of an empty plaintext whose associated data is the message (SP 800-38D 3). */
static CK_RV gmac(const struct km_algorithms *crypto, const struct km_loaded_key *key,
                  const Kmw__CryptoRequest *use, uint8_t mac[EVP_MAX_MD_SIZE], size_t *ret_len)
{
    Kmw__Mechanism m = *use->mechanism;
    struct km_symmetric_job job = {.algorithms = &crypto->symmetric,
                                   .mech = km_mech(CKM_AES_GCM),
                                   .m = &m,
                                   .key = key->raw.data,
                                   .key_len = key->raw.len,
                                   .is_encrypt = true,
                                   .out = mac};

    m.aad = use->data;
    CK_RV rv = km_symmetric_run(&job);
    *ret_len = job.out_len;
    return rv;
}

static CK_RV compute_any(const struct km_algorithms *crypto, const struct km_loaded_key *key,
                         const struct km_mech *mech, const Kmw__CryptoRequest *use,
                         uint8_t mac[EVP_MAX_MD_SIZE], size_t *ret_len)
{
    int hash = km_algorithms_hash_index_by_name(mech->md);

    switch (mech->scheme) {
    case KM_MS_HMAC:
        return hash < 0 ? CKR_MECHANISM_INVALID
                        : compute(crypto->hmac[hash], key, &use->data, mac, ret_len);
    case KM_MS_CMAC:
        if (key->len != 16 && key->len != 24 && key->len != 32)
            return CKR_KEY_SIZE_RANGE;

        return compute(crypto->cmac[km_aes_size_index(key->len)], key, &use->data, mac, ret_len);
    case KM_MS_GMAC:
        return gmac(crypto, key, use, mac, ret_len);
    default:
        return CKR_MECHANISM_INVALID;
    }
}

static CK_RV compare(const uint8_t *mac, size_t len, const ProtobufCBinaryData *signature)
{
    if (signature->len != len)
        return CKR_SIGNATURE_LEN_RANGE;
    return CRYPTO_memcmp(signature->data, mac, len) == 0 ? CKR_OK : CKR_SIGNATURE_INVALID;
}

CK_RV km_mac_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                 const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                 size_t *ret_len)
{
    uint8_t mac[EVP_MAX_MD_SIZE];
    size_t len = 0;

    if (use->operation != KMW__CRYPTO_REQUEST__OPERATION__SIGN &&
        use->operation != KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        return CKR_KEY_FUNCTION_NOT_PERMITTED;

    CK_RV rv = compute_any(crypto, key, mech, use, mac, &len);
    if (mech->param == KM_MP_MAC_LEN)
        len = use->mechanism->mac_len;
    if (rv == CKR_OK && use->operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY) {
        rv = compare(mac, len, &use->signature);
    } else if (rv == CKR_OK) {
        *ret = malloc(len);
        *ret_len = len;
        if (!*ret)
            rv = CKR_HOST_MEMORY;
        else
            memcpy(*ret, mac, len);
    }

    km_wipe(mac, sizeof(mac));
    ERR_clear_error();
    return rv;
}

CK_RV km_cipher_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                    const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                    size_t *ret_len)
{
    struct km_symmetric_job job = {.algorithms = &crypto->symmetric,
                                   .mech = mech,
                                   .m = use->mechanism,
                                   .key = key->raw.data,
                                   .key_len = key->raw.len,
                                   .in = use->data.data,
                                   .len = use->data.len,
                                   .is_encrypt =
                                       use->operation == KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT,
                                   .is_part = use->is_part};
    size_t out_size = job.len + KM_SYMMETRIC_GROWTH;

    if (!job.is_encrypt && use->operation != KMW__CRYPTO_REQUEST__OPERATION__DECRYPT)
        return CKR_KEY_FUNCTION_NOT_PERMITTED;

    job.out = malloc(out_size);
    if (!job.out)
        return CKR_HOST_MEMORY;

    CK_RV rv = km_symmetric_run(&job);
    if (rv == CKR_OK) {
        *ret = job.out;
        *ret_len = job.out_len;
        return CKR_OK;
    }

    km_wipe(job.out, out_size);
    free(job.out);
    return rv;
}
