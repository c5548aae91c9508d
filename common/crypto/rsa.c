/* SPDX-License-Identifier: Apache-2.0
 *
 * Translates RSA mechanism parameters to OpenSSL settings, and verifies signatures. Any thread.
 */
#include "common/crypto/rsa.h"

#include <openssl/rsa.h>
#include <string.h>

bool km_rsa_set_padding(EVP_PKEY_CTX *ctx, const struct km_rsa_padding *padding)
{
    switch (padding->scheme) {
    case KM_MS_PKCS1:
        return EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_PKCS1_PADDING) == 1 &&
               (!padding->md || EVP_PKEY_CTX_set_signature_md(ctx, padding->md) == 1);
    case KM_MS_PSS:
        return EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_PKCS1_PSS_PADDING) == 1 &&
               EVP_PKEY_CTX_set_signature_md(ctx, padding->md) == 1 &&
               EVP_PKEY_CTX_set_rsa_mgf1_md(ctx, padding->mgf) == 1 &&
               EVP_PKEY_CTX_set_rsa_pss_saltlen(ctx, (int)padding->salt_len) == 1;
    case KM_MS_OAEP:
        return EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_PKCS1_OAEP_PADDING) == 1 &&
               EVP_PKEY_CTX_set_rsa_oaep_md(ctx, padding->md) == 1 &&
               EVP_PKEY_CTX_set_rsa_mgf1_md(ctx, padding->mgf) == 1;
    case KM_MS_RAW:
        return EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_NO_PADDING) == 1;
    default:
        return false;
    }
}

bool km_rsa_verify(EVP_PKEY_CTX *ctx, enum km_mech_scheme scheme, const uint8_t *data, size_t len,
                   const uint8_t *signature, size_t signature_len)
{
    uint8_t block[OPENSSL_RSA_MAX_MODULUS_BITS / 8] = {0, 1};

    if (len > 0)
        return EVP_PKEY_verify(ctx, signature, signature_len, data, len) == 1;
    if (scheme != KM_MS_PKCS1 || signature_len < RSA_PKCS1_PADDING_SIZE ||
        signature_len > sizeof(block))
        return false;

    /* OpenSSL signs empty data but does not verify it, so compare the padded block, which is
     * 00 01 FF ... FF 00 (RFC 8017 9.2). */
    memset(block + 2, 0xff, signature_len - 3);
    bool is_valid = EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_NO_PADDING) == 1 &&
                    EVP_PKEY_verify(ctx, signature, signature_len, block, signature_len) == 1;

    return EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_PKCS1_PADDING) == 1 && is_valid;
}

CK_RV km_rsa_set_label(EVP_PKEY_CTX *ctx, const ProtobufCBinaryData *label)
{
    if (label->len == 0)
        return CKR_OK;

    uint8_t *copy = OPENSSL_memdup(label->data, label->len);
    if (!copy)
        return CKR_HOST_MEMORY;

    if (EVP_PKEY_CTX_set0_rsa_oaep_label(ctx, copy, (int)label->len) != 1) {
        OPENSSL_free(copy);
        return CKR_FUNCTION_FAILED;
    }

    return CKR_OK;
}
