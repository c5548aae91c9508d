/* SPDX-License-Identifier: Apache-2.0
 *
 * Signs statements with the TLS key of an endpoint, and verifies them against a CA. The signature
 * covers a purpose, so it is valid for no other use. Also verifies plain Ed25519 signatures.
 */
#include "common/wire/statement.h"

#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/wire/tls.h"
#include "common/wire/x509.h"

#include <openssl/err.h>
#include <stdlib.h>
#include <string.h>

/* Returns the bytes that the signature covers, or NULL. The caller frees them. */
static uint8_t *signed_bytes(const struct km_statement *statement, size_t *ret_len)
{
    size_t purpose_size = strlen(statement->purpose) + 1;
    uint8_t *bytes = malloc(purpose_size + statement->data.len);

    if (!bytes)
        return NULL;

    memcpy(bytes, statement->purpose, purpose_size);
    if (statement->data.len > 0)
        memcpy(bytes + purpose_size, statement->data.data, statement->data.len);
    *ret_len = purpose_size + statement->data.len;
    return bytes;
}

static bool add_certificate(struct km_statement *statement, X509 *cert)
{
    int len = i2d_X509(cert, NULL);
    if (len <= 0 || statement->n_certificates == KM_STATEMENT_CERTIFICATES_MAX)
        return false;

    uint8_t *der = malloc((size_t)len);
    if (!der)
        return false;

    statement->certificates[statement->n_certificates++] = km_bytes(der, (size_t)len);
    return i2d_X509(cert, &der) == len;
}

static bool add_certificates(struct km_statement *statement, const struct km_tls *tls)
{
    STACK_OF(X509) *chain = NULL;

    if (!add_certificate(statement, SSL_CTX_get0_certificate(tls->ctx)) ||
        !SSL_CTX_get0_chain_certs(tls->ctx, &chain))
        return false;

    for (int i = 0; i < sk_X509_num(chain); i++)
        if (!add_certificate(statement, sk_X509_value(chain, i)))
            return false;
    return true;
}

enum km_err km_statement_sign_with(struct km_statement *statement, EVP_PKEY *key)
{
    ProtobufCBinaryData *signature = &statement->signature;
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *md = EVP_MD_CTX_new();
    size_t len = 0;
    KM_CLEANUP(km_freep) uint8_t *bytes = signed_bytes(statement, &len);

    signature->len = (size_t)EVP_PKEY_get_size(key);
    signature->data = malloc(signature->len);

    bool is_done = md && bytes && signature->data &&
                   EVP_DigestSignInit(md, NULL, NULL, NULL, key) == 1 &&
                   EVP_DigestSign(md, signature->data, &signature->len, bytes, len) == 1;

    ERR_clear_error();
    return is_done ? KM_OK : KM_ERR_CRYPTO;
}

enum km_err km_statement_sign(struct km_statement *statement, const struct km_tls *tls)
{
    bool is_done = km_statement_sign_with(statement, SSL_CTX_get0_privatekey(tls->ctx)) == KM_OK &&
                   add_certificates(statement, tls);

    ERR_clear_error();
    return is_done ? KM_OK : KM_ERR_CRYPTO;
}

void km_statement_fini(struct km_statement *statement)
{
    for (size_t i = 0; i < statement->n_certificates; i++)
        free(statement->certificates[i].data);
    free(statement->signature.data);
    *statement = (struct km_statement){0};
}

static bool is_trusted(STACK_OF(X509) * chain, X509_STORE *trusted, unsigned long flags)
{
    X509_STORE_CTX *ctx = X509_STORE_CTX_new();
    bool is_valid = ctx && X509_STORE_CTX_init(ctx, trusted, sk_X509_value(chain, 0), chain) == 1;

    if (is_valid) {
        X509_STORE_CTX_set_flags(ctx, flags);
        is_valid = X509_verify_cert(ctx) == 1;
    }

    X509_STORE_CTX_free(ctx);
    return is_valid;
}

bool km_statement_is_signed_by(const struct km_statement *statement, X509 *signer)
{
    const ProtobufCBinaryData *signature = &statement->signature;
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *md = EVP_MD_CTX_new();
    size_t len = 0;
    KM_CLEANUP(km_freep) uint8_t *bytes = signed_bytes(statement, &len);

    return md && bytes &&
           EVP_DigestVerifyInit(md, NULL, NULL, NULL, X509_get0_pubkey(signer)) == 1 &&
           EVP_DigestVerify(md, signature->data, signature->len, bytes, len) == 1;
}

enum km_err km_statement_verify(const struct km_statement *statement, X509_STORE *trusted,
                                unsigned long flags, struct km_identity *ret_signer)
{
    STACK_OF(X509) *chain =
        km_x509_decode_chain(statement->certificates, statement->n_certificates, NULL /* error */);
    enum km_err err = KM_OK;

    if (!chain || statement->signature.len == 0 || statement->n_certificates == 0)
        err = KM_ERR_CORRUPT;
    else if (!is_trusted(chain, trusted, flags) ||
             km_identity_of(sk_X509_value(chain, 0), ret_signer) != KM_OK)
        err = KM_ERR_IDENTITY;
    else if (!km_statement_is_signed_by(statement, sk_X509_value(chain, 0)))
        err = KM_ERR_DENIED;

    sk_X509_pop_free(chain, X509_free);
    ERR_clear_error();
    return err;
}

enum km_err km_ed25519_verify(const uint8_t public_key[32], const uint8_t *data, size_t len,
                              const uint8_t signature[64])
{
    EVP_PKEY *key = EVP_PKEY_new_raw_public_key(EVP_PKEY_ED25519, NULL, public_key, 32);
    EVP_MD_CTX *md = EVP_MD_CTX_new();
    enum km_err err = KM_ERR_CRYPTO;

    if (key && md && EVP_DigestVerifyInit(md, NULL, NULL, NULL, key) == 1)
        err = EVP_DigestVerify(md, signature, 64, data, len) == 1 ? KM_OK : KM_ERR_DENIED;

    EVP_MD_CTX_free(md);
    EVP_PKEY_free(key);
    km_openssl_clear_errors();
    return err;
}
