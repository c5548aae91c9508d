/* SPDX-License-Identifier: Apache-2.0
 *
 * Signs and verifies the CA's consent to an invitation. No state; any thread.
 */
#include "common/crypto/ca_consent.h"

#include "common/util/hex.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/sha256.h"
#include "common/util/try.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <string.h>

#define CA_FILE_MAX (1024 * 1024)

/* No certificate begins with these words, so the signature cannot serve as one's. */
#define PURPOSE "keymoot consent to an invitation"

struct statement {
    char text[sizeof(PURPOSE) + KM_IDENTITY_MAX + KM_HEX_SIZE(KM_SHA256_LEN)];
};

static struct statement statement_of(const char *uri, ProtobufCBinaryData public_key)
{
    uint8_t hash[KM_SHA256_LEN];
    char hex[KM_HEX_SIZE(KM_SHA256_LEN)];
    struct statement statement;

    km_sha256(public_key.data, public_key.len, hash);
    snprintf(statement.text, sizeof(statement.text), PURPOSE "\n%s\n%s", uri,
             km_hex_encode(hash, sizeof(hash), hex, sizeof(hex)));
    return statement;
}

enum km_err km_ca_consent_sign(const struct km_issuer *ca, const char *uri,
                               ProtobufCBinaryData public_key, ProtobufCBinaryData *ret,
                               struct km_error *error)
{
    const struct statement statement = statement_of(uri, public_key);
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();

    ret->len = (size_t)EVP_PKEY_get_size(ca->key);
    ret->data = OPENSSL_malloc(ret->len);
    if (!ctx || !ret->data || EVP_DigestSignInit(ctx, NULL, NULL, NULL, ca->key) != 1 ||
        EVP_DigestSign(ctx, ret->data, &ret->len, (const uint8_t *)statement.text,
                       strlen(statement.text)) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot sign with the CA's key: %s",
                       km_openssl_reason());
    return KM_OK;
}

static bool is_signed_by(X509 *ca, const char *text, ProtobufCBinaryData signature)
{
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    EVP_PKEY *key = X509_get0_pubkey(ca);

    return ctx && key && X509_check_ca(ca) != 0 &&
           EVP_DigestVerifyInit(ctx, NULL, NULL, NULL, key) == 1 &&
           EVP_DigestVerify(ctx, signature.data, signature.len, (const uint8_t *)text,
                            strlen(text)) == 1;
}

bool km_ca_consent_verify(const char *ca_path, const char *uri, ProtobufCBinaryData public_key,
                          ProtobufCBinaryData signature)
{
    const struct statement statement = statement_of(uri, public_key);
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;
    bool is_valid = false;

    if (km_file_read(ca_path, CA_FILE_MAX, &text, &len, NULL) != KM_OK)
        return false;

    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_mem_buf(text, (int)len);
    while (pem && !is_valid) {
        KM_CLEANUP(km_x509_freep) X509 *ca = PEM_read_bio_X509_AUX(pem, NULL, NULL, (char[]){""});
        if (!ca)
            break;

        is_valid = is_signed_by(ca, statement.text, signature);
    }

    ERR_clear_error();
    return is_valid;
}
