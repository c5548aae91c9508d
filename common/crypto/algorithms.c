/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches the OpenSSL algorithms that the back ends and the module use. They are constant after
 * opening and may be used on any thread.
 */
#include "common/crypto/algorithms.h"

#include "common/util/openssl_cleanup.h"

#include <openssl/core_names.h>
#include <openssl/params.h>

#include <string.h>

int km_algorithms_hash_index(CK_MECHANISM_TYPE digest)
{
    for (int i = 0; i < KM_HASHES; i++)
        if (km_hashes[i].digest == digest)
            return i;
    return -1;
}

int km_algorithms_hash_index_by_name(const char *md)
{
    for (int i = 0; i < KM_HASHES && md; i++)
        if (strcmp(km_hashes[i].md, md) == 0)
            return i;
    return -1;
}

/* Returns a context of `mac` with the parameter `param` set to `name`, or NULL. */
static EVP_MAC_CTX *new_mac_template(EVP_MAC *mac, const char *param, const char *name,
                                     size_t key_len)
{
    static const uint8_t dummy_key[32];
    OSSL_PARAM params[] = {OSSL_PARAM_construct_utf8_string(param, (char *)name, 0),
                           OSSL_PARAM_construct_end()};
    KM_CLEANUP(km_mac_ctx_freep) EVP_MAC_CTX *ctx = mac ? EVP_MAC_CTX_new(mac) : NULL;

    /* OpenSSL 3.0 cannot duplicate a context that never had a key. Each use replaces this one. */
    if (!ctx || EVP_MAC_init(ctx, dummy_key, key_len, params) != 1)
        return NULL;
    return KM_TAKE(ctx);
}

enum km_err km_algorithms_open(struct km_algorithms *crypto)
{
    return km_algorithms_open_in(NULL, crypto);
}

enum km_err km_algorithms_open_in(OSSL_LIB_CTX *libctx, struct km_algorithms *crypto)
{
    static const char *const cbc[KM_AES_SIZES] = {"AES-128-CBC", "AES-192-CBC", "AES-256-CBC"};
    static const size_t key_lens[KM_AES_SIZES] = {16, 24, 32};
    EVP_MAC *cmac = EVP_MAC_fetch(libctx, "CMAC", NULL);
    EVP_MAC *mac = EVP_MAC_fetch(libctx, "HMAC", NULL);
    bool is_complete = mac != NULL;

    memset(crypto, 0, sizeof(*crypto));
    crypto->hkdf = EVP_KDF_fetch(libctx, "HKDF", NULL);
    is_complete = is_complete && crypto->hkdf && km_symmetric_open(libctx, &crypto->symmetric);

    for (int size = 0; size < KM_AES_SIZES && is_complete; size++) {
        crypto->cmac[size] =
            new_mac_template(cmac, OSSL_MAC_PARAM_CIPHER, cbc[size], key_lens[size]);
        is_complete = crypto->cmac[size] != NULL;
    }

    for (int i = 0; i < KM_HASHES && mac; i++) {
        crypto->md[i] = EVP_MD_fetch(libctx, km_hashes[i].md, NULL);
        crypto->hmac[i] =
            new_mac_template(mac, OSSL_MAC_PARAM_DIGEST, km_hashes[i].md, 1 /* key_len */);
        is_complete = is_complete && crypto->md[i] && crypto->hmac[i];
    }

    EVP_MAC_free(mac);
    EVP_MAC_free(cmac);
    if (is_complete)
        return KM_OK;

    km_algorithms_close(crypto);
    return KM_ERR_CRYPTO;
}

void km_algorithms_close(struct km_algorithms *crypto)
{
    for (int i = 0; i < KM_HASHES; i++) {
        EVP_MD_free(crypto->md[i]);
        EVP_MAC_CTX_free(crypto->hmac[i]);
    }

    for (int size = 0; size < KM_AES_SIZES; size++)
        EVP_MAC_CTX_free(crypto->cmac[size]);
    km_symmetric_close(&crypto->symmetric);
    EVP_KDF_free(crypto->hkdf);
    memset(crypto, 0, sizeof(*crypto));
}
