/* SPDX-License-Identifier: Apache-2.0
 *
 * Seals and unseals secrets in the format that seal.h describes. The derived key exists on the
 * stack for one call and is wiped. No state; any thread.
 */
#include "common/seal/seal.h"

#include "common/util/openssl_cleanup.h"

#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/hmac.h>
#include <openssl/params.h>
#include <openssl/rand.h>

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define SALT_OFFSET 1
#define TAG_LEN 16
#define KEY_LEN 32
#define MAC_LEN 32
#define IV_LEN 12
#define SECRET_MAX (65536 + 64) /* bytes of the longest attribute value, packed */

enum km_err km_master_key_check(const struct km_secret *key, uint8_t ret[KM_MASTER_CHECK_LEN])
{
    static const uint8_t text[] = "keymoot master key check v1";
    uint8_t mac[MAC_LEN];

    if (!HMAC(EVP_sha256(), key->data, (int)key->len, text, sizeof(text) - 1, mac, NULL))
        return KM_ERR_CRYPTO;

    memcpy(ret, mac, KM_MASTER_CHECK_LEN);
    return KM_OK;
}

bool km_master_key_has_check(const struct km_secret *key, ProtobufCBinaryData check)
{
    uint8_t own[KM_MASTER_CHECK_LEN];

    return km_master_key_check(key, own) == KM_OK && km_master_check_is(check, own);
}

enum km_err km_seal_derive(const struct km_algorithms *crypto, const struct km_secret *master_key,
                           const void *salt, size_t salt_len, const char *info, uint8_t *ret,
                           size_t len)
{
    OSSL_PARAM params[] = {
        OSSL_PARAM_construct_utf8_string(OSSL_KDF_PARAM_DIGEST, (char *)"SHA256", 0),
        OSSL_PARAM_construct_octet_string(OSSL_KDF_PARAM_KEY, master_key->data, master_key->len),
        OSSL_PARAM_construct_octet_string(OSSL_KDF_PARAM_INFO, (char *)info, strlen(info)),
        OSSL_PARAM_construct_octet_string(OSSL_KDF_PARAM_SALT, (void *)salt, salt_len),
        OSSL_PARAM_construct_end(),
    };
    EVP_KDF_CTX *ctx = EVP_KDF_CTX_new(crypto->hkdf);
    bool is_done = ctx && EVP_KDF_derive(ctx, ret, len, params) == 1;

    EVP_KDF_CTX_free(ctx);
    return is_done ? KM_OK : KM_ERR_CRYPTO;
}

/* Returns a GCM context that is keyed for the salt in `header` and has processed the associated
 * data, or NULL. */
static EVP_CIPHER_CTX *start_gcm(const struct km_algorithms *crypto,
                                 const struct km_secret *master_key, const uint8_t *header,
                                 const ProtobufCBinaryData *metadata, bool is_seal)
{
    const EVP_CIPHER *gcm = crypto->symmetric.aes[KM_AES_GCM][km_aes_size_index(KEY_LEN)];
    uint8_t derived[KEY_LEN + IV_LEN];
    KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    int n;
    bool is_ready = ctx && metadata->len > 0 && metadata->len <= INT32_MAX &&
                    km_seal_derive(crypto, master_key, header + SALT_OFFSET, KM_SEAL_SALT_LEN,
                                   "keymoot seal v1", derived, sizeof(derived)) == KM_OK &&
                    EVP_CipherInit_ex2(ctx, gcm, derived, derived + KEY_LEN, is_seal, NULL) == 1 &&
                    EVP_CipherUpdate(ctx, NULL, &n, header, KM_SEAL_HEADER_LEN) == 1 &&
                    EVP_CipherUpdate(ctx, NULL, &n, metadata->data, (int)metadata->len) == 1;

    km_wipe(derived, sizeof(derived));
    return is_ready ? KM_TAKE(ctx) : NULL;
}

/* Returns `err`, and leaves nothing in OpenSSL's error queue for the thread's next caller. */
static enum km_err failed(enum km_err err)
{
    ERR_clear_error();
    return err;
}

enum km_err km_seal(const struct km_algorithms *crypto, const struct km_master_key *master_key,
                    const ProtobufCBinaryData *metadata, const struct km_secret *secret,
                    ProtobufCBinaryData *ret)
{
    size_t len = KM_SEAL_OVERHEAD + secret->len;
    KM_CLEANUP(km_freep) uint8_t *seal = malloc(len);
    int n = 0;
    int last = 0;

    if (!seal)
        return KM_ERR_NOMEM;
    if (secret->len == 0 || secret->len > SECRET_MAX ||
        RAND_bytes(seal + SALT_OFFSET, KM_SEAL_SALT_LEN) != 1)
        return failed(KM_ERR_CRYPTO);

    seal[0] = KM_SEAL_FORMAT;
    memcpy(seal + KM_SEAL_CHECK_OFFSET, master_key->check, KM_MASTER_CHECK_LEN);
    uint8_t *text = seal + KM_SEAL_HEADER_LEN;

    KM_CLEANUP(km_cipher_ctx_freep)
    EVP_CIPHER_CTX *ctx =
        start_gcm(crypto, &master_key->secret, seal, metadata, true /* is_seal */);
    if (!ctx || EVP_CipherUpdate(ctx, text, &n, secret->data, (int)secret->len) != 1 ||
        EVP_CipherFinal_ex(ctx, text + n, &last) != 1 ||
        EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_GET_TAG, TAG_LEN, text + secret->len) != 1)
        return failed(KM_ERR_CRYPTO);

    ret->data = KM_TAKE(seal);
    ret->len = len;
    return KM_OK;
}

enum km_err km_unseal(const struct km_algorithms *crypto, const struct km_master_key *master_key,
                      const ProtobufCBinaryData *metadata, const ProtobufCBinaryData *seal,
                      struct km_secret *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;
    int n = 0;
    int last = 0;

    if (seal->len <= KM_SEAL_OVERHEAD || seal->len > KM_SEAL_OVERHEAD + SECRET_MAX ||
        seal->data[0] != KM_SEAL_FORMAT || metadata->len == 0)
        return KM_ERR_CORRUPT;

    uint8_t *text = seal->data + KM_SEAL_HEADER_LEN;
    size_t len = seal->len - KM_SEAL_OVERHEAD;
    KM_TRY(km_secret_new(&secret, len));

    KM_CLEANUP(km_cipher_ctx_freep)
    EVP_CIPHER_CTX *ctx =
        start_gcm(crypto, &master_key->secret, seal->data, metadata, false /* is_seal */);
    if (!ctx || EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_SET_TAG, TAG_LEN, text + len) != 1 ||
        EVP_CipherUpdate(ctx, secret.data, &n, text, (int)len) != 1)
        return failed(KM_ERR_CRYPTO);
    if (EVP_CipherFinal_ex(ctx, secret.data + n, &last) != 1)
        return failed(KM_ERR_CORRUPT);

    *ret = km_secret_take(&secret);
    return KM_OK;
}

EVP_MAC_CTX *km_seal_new_mac(const struct km_algorithms *crypto, const struct km_secret *root,
                             const char *purpose)
{
    uint8_t key[MAC_LEN];
    char info[128];
    int len = snprintf(info, sizeof(info), "keymoot mac v1 %s", purpose);

    assert(len > 0 && (size_t)len < sizeof(info));

    EVP_MAC_CTX *ctx = EVP_MAC_CTX_dup(crypto->hmac[km_algorithms_hash_index(CKM_SHA256)]);
    if (ctx && (km_seal_derive(crypto, root, KM_SEAL_KDF_SALT, strlen(KM_SEAL_KDF_SALT), info, key,
                               sizeof(key)) != KM_OK ||
                EVP_MAC_init(ctx, key, sizeof(key), NULL) != 1)) {
        EVP_MAC_CTX_free(ctx);
        ctx = NULL;
    }

    km_wipe(key, sizeof(key));
    return ctx;
}
