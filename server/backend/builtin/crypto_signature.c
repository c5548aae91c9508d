/* SPDX-License-Identifier: Apache-2.0
 *
 * Hashes the message for signature mechanisms that include a hash, and signs and verifies with
 * loaded keys other than RSA. ECDSA reuses their OpenSSL contexts. Any thread.
 */
#include "server/backend/builtin/crypto.h"

#include "common/crypto/ecdsa.h"
#include "common/crypto/signature.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <stdlib.h>

CK_RV km_use_input(const struct km_algorithms *crypto, const struct km_mech *mech,
                   const Kmw__CryptoRequest *use, uint8_t buffer[EVP_MAX_MD_SIZE],
                   ProtobufCBinaryData *ret)
{
    unsigned len = 0;

    *ret = use->data.len > 0 ? use->data : km_bytes(buffer, 0);
    if (mech->digest == CK_UNAVAILABLE_INFORMATION || use->data_is_digest)
        return CKR_OK;
    if (EVP_Digest(use->data.data, use->data.len, buffer, &len,
                   crypto->md[km_algorithms_hash_index(mech->digest)], NULL) != 1)
        return CKR_FUNCTION_FAILED;

    *ret = km_bytes(buffer, len);
    return CKR_OK;
}

/* --- ECDSA --- */

#define KIND_SIGN 1
#define KIND_VERIFY 2

static EVP_PKEY_CTX *get_ctx(struct km_loaded_key *key, uint64_t kind)
{
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = km_loaded_key_take_ctx(key, kind);

    if (ctx)
        return KM_TAKE(ctx);

    ctx = EVP_PKEY_CTX_new_from_pkey(NULL, key->pkey, NULL);
    if (ctx && (kind == KIND_SIGN ? EVP_PKEY_sign_init(ctx) : EVP_PKEY_verify_init(ctx)) == 1)
        return KM_TAKE(ctx);
    return NULL;
}

static CK_RV sign(struct km_loaded_key *key, const uint8_t *data, size_t len, uint8_t **ret,
                  size_t *ret_len)
{
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = get_ctx(key, KIND_SIGN);
    KM_CLEANUP(km_freep) uint8_t *out = malloc(2 * key->len);

    if (!ctx || !out || km_ecdsa_sign(ctx, key->len, data, len, out) != CKR_OK)
        return CKR_FUNCTION_FAILED;

    km_loaded_key_put_ctx(key, KIND_SIGN, KM_TAKE(ctx));
    *ret = KM_TAKE(out);
    *ret_len = 2 * key->len;
    return CKR_OK;
}

static CK_RV verify(struct km_loaded_key *key, const uint8_t *data, size_t len,
                    const ProtobufCBinaryData *signature)
{
    EVP_PKEY_CTX *ctx = get_ctx(key, KIND_VERIFY);

    if (!ctx)
        return CKR_FUNCTION_FAILED;

    CK_RV rv = km_ecdsa_verify(ctx, key->len, data, len, signature->data, signature->len);
    km_loaded_key_put_ctx(key, KIND_VERIFY, ctx);
    return rv;
}

CK_RV km_ec_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                size_t *ret_len)
{
    uint8_t digest[EVP_MAX_MD_SIZE];
    ProtobufCBinaryData input;
    CK_RV rv;

    KM_TRY(km_use_input(crypto, mech, use, digest, &input));

    /* Only the leftmost bits count (PKCS#11 v3.2 6.3.12). OpenSSL drops the rest for P-521. */
    if (input.len > key->len)
        input.len = key->len;
    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN)
        rv = sign(key, input.data, input.len, ret, ret_len);
    else if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        rv = verify(key, input.data, input.len, &use->signature);
    else
        rv = CKR_KEY_FUNCTION_NOT_PERMITTED;

    km_openssl_clear_errors();
    return rv;
}

/* --- EdDSA, ML-DSA and SLH-DSA, which common/crypto/signature.c implements --- */

CK_RV km_message_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                     const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                     size_t *ret_len)
{
    uint8_t digest[EVP_MAX_MD_SIZE];
    ProtobufCBinaryData input;

    KM_TRY(km_use_input(crypto, mech, use, digest, &input));

    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN)
        return km_signature_sign(key->pkey, key->param_set, mech, use->mechanism, input.data,
                                 input.len, ret, ret_len);
    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        return km_signature_verify(NULL, key->pkey, key->param_set, mech, use->mechanism,
                                   input.data, input.len, use->signature.data, use->signature.len);

    return CKR_KEY_FUNCTION_NOT_PERMITTED;
}
