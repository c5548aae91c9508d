/* SPDX-License-Identifier: Apache-2.0
 *
 * Signs and verifies the files that servers exchange in a ceremony. The signature covers a
 * purpose string, so a request can never pass for a grant. No state; any thread.
 */
#include "server/backend/pkcs11/ceremony/signed_file.h"

#include "common/wire/revocation.h"
#include "common/wire/tls.h"
#include "server/backend/pkcs11/ipc/hsm.pb-c.h"

#include <openssl/err.h>
#include <openssl/x509.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum km_err km_signed_load_credentials(const struct km_hsm_conf *conf,
                                       const struct km_hsm_credentials *credentials,
                                       struct km_tls **ret, struct km_error *error)
{
    enum km_err err = km_tls_new(conf->cluster, credentials->certificate, credentials->key,
                                 credentials->ca, true /* server */, ret, error);

    if (err == KM_OK && (*ret)->self.role != KM_ROLE_SERVER) {
        km_tls_unref(*ret);
        return km_fail(error, KM_ERR_CONF, "%s is not a server certificate",
                       credentials->certificate);
    }

    return err;
}

/* Returns the bytes that are signed: the purpose, a NUL and the body. The caller frees them. */
static uint8_t *signed_text(const char *purpose, const ProtobufCBinaryData *body, size_t *ret_len)
{
    size_t purpose_len = strlen(purpose) + 1;
    uint8_t *text = malloc(purpose_len + body->len);

    if (!text)
        return NULL;

    memcpy(text, purpose, purpose_len);
    if (body->len > 0)
        memcpy(text + purpose_len, body->data, body->len);
    *ret_len = purpose_len + body->len;
    return text;
}

/* Sets file->signature, which the caller frees, also on failure. */
static bool sign(EVP_MD_CTX *ctx, EVP_PKEY *key, const char *purpose, Kmh__Signed *file)
{
    ProtobufCBinaryData *signature = &file->signature;
    size_t len = 0;
    uint8_t *text = signed_text(purpose, &file->body, &len);

    if (text && EVP_DigestSignInit(ctx, NULL, NULL, NULL, key) == 1 &&
        EVP_DigestSign(ctx, NULL, &signature->len, text, len) == 1)
        signature->data = malloc(signature->len);
    bool is_done =
        signature->data && EVP_DigestSign(ctx, signature->data, &signature->len, text, len) == 1;

    free(text);
    ERR_clear_error();
    return is_done;
}

static bool verify(EVP_MD_CTX *ctx, EVP_PKEY *key, const char *purpose, const Kmh__Signed *file)
{
    size_t len = 0;
    uint8_t *text = signed_text(purpose, &file->body, &len);
    bool is_valid =
        text && EVP_DigestVerifyInit(ctx, NULL, NULL, NULL, key) == 1 &&
        EVP_DigestVerify(ctx, file->signature.data, file->signature.len, text, len) == 1;

    free(text);
    return is_valid;
}

/* Adds the intermediate certificates from this server's certificate file. The caller frees them,
 * also on failure. */
static bool add_intermediates(struct km_tls *self, Kmh__Signed *file)
{
    STACK_OF(X509) *chain = NULL;

    SSL_CTX_get0_chain_certs(self->ctx, &chain);
    int n = sk_X509_num(chain);
    if (n <= 0)
        return true;

    file->intermediates = calloc((size_t)n, sizeof(*file->intermediates));
    if (!file->intermediates)
        return false;

    for (int i = 0; i < n; i++) {
        int len = i2d_X509(sk_X509_value(chain, i), &file->intermediates[i].data);
        if (len <= 0)
            return false;
        file->intermediates[file->n_intermediates++].len = (size_t)len;
    }

    return true;
}

enum km_err km_signed_make(struct km_tls *self, const char *purpose, const ProtobufCMessage *body,
                           ProtobufCBinaryData *ret, struct km_error *error)
{
    Kmh__Signed file = KMH__SIGNED__INIT;
    EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    int len = i2d_X509(SSL_CTX_get0_certificate(self->ctx), &file.certificate.data);
    enum km_err err = KM_ERR_NOMEM;

    file.certificate.len = len > 0 ? (size_t)len : 0;
    file.body.len = protobuf_c_message_get_packed_size(body);
    file.body.data = malloc(file.body.len);
    if (ctx && len > 0 && file.body.data && add_intermediates(self, &file)) {
        protobuf_c_message_pack(body, file.body.data);
        err = sign(ctx, SSL_CTX_get0_privatekey(self->ctx), purpose, &file) ? KM_OK : KM_ERR_CRYPTO;
    }

    if (err == KM_OK) {
        ret->len = kmh__signed__get_packed_size(&file);
        ret->data = malloc(ret->len);
        err = ret->data ? KM_OK : KM_ERR_NOMEM;
    }

    if (err == KM_OK)
        kmh__signed__pack(&file, ret->data);
    else
        km_fail(error, err, "signing the file: %s", km_err_text(err));

    EVP_MD_CTX_free(ctx);
    OPENSSL_free(file.certificate.data);

    for (size_t i = 0; i < file.n_intermediates; i++)
        OPENSSL_free(file.intermediates[i].data);
    free(file.intermediates);
    free(file.body.data);
    free(file.signature.data);
    return err;
}

/* Skips certificates that cannot be read; the verification then fails if it needs them. */
static STACK_OF(X509) * read_intermediates(const Kmh__Signed *file)
{
    STACK_OF(X509) *chain = sk_X509_new_null();

    for (size_t i = 0; chain && i < file->n_intermediates; i++) {
        const uint8_t *der = file->intermediates[i].data;
        X509 *cert = der ? d2i_X509(NULL, &der, (long)file->intermediates[i].len) : NULL;

        if (cert && sk_X509_push(chain, cert) <= 0)
            X509_free(cert);
    }

    return chain;
}

static bool is_of_cluster(struct km_tls *self, X509 *cert, const Kmh__Signed *file,
                          struct km_identity *ret)
{
    STACK_OF(X509) *untrusted = read_intermediates(file);
    X509_STORE_CTX *ctx = X509_STORE_CTX_new();
    bool is_good =
        ctx && X509_STORE_CTX_init(ctx, SSL_CTX_get_cert_store(self->ctx), cert, untrusted) == 1 &&
        X509_verify_cert(ctx) == 1 && km_identity_of(cert, ret) == KM_OK &&
        ret->role == KM_ROLE_SERVER && strcmp(ret->cluster, self->cluster) == 0;

    X509_STORE_CTX_free(ctx);
    sk_X509_pop_free(untrusted, X509_free);
    ERR_clear_error();
    return is_good;
}

enum km_err km_signed_read(struct km_tls *self, const char *purpose,
                           const ProtobufCBinaryData *data, struct km_identity *ret_signer,
                           ProtobufCBinaryData *ret_body, struct km_error *error)
{
    Kmh__Signed *file = kmh__signed__unpack(NULL, data->len, data->data);
    const uint8_t *der = file ? file->certificate.data : NULL;
    X509 *cert = der ? d2i_X509(NULL, &der, (long)file->certificate.len) : NULL;
    EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    enum km_err err = KM_OK;

    if (!cert || !ctx || file->signature.len == 0)
        err = km_fail(error, KM_ERR_CORRUPT,
                      "the file is not a request or grant made by keymoot hsm");
    else if (!is_of_cluster(self, cert, file, ret_signer))
        err = km_fail(error, KM_ERR_DENIED, "the file was not signed by a server of cluster %s",
                      self->cluster);
    else if (km_is_revoked(ret_signer->name, ret_signer->tls_key))
        err = km_fail(error, KM_ERR_DENIED,
                      "the file was signed with the revoked key of the removed server %s; a "
                      "successor needs a new key",
                      ret_signer->name);
    else if (!verify(ctx, X509_get0_pubkey(cert), purpose, file))
        err = km_fail(
            error, KM_ERR_DENIED,
            "the file was modified after %s signed it, or belongs to another step of the ceremony",
            ret_signer->uri);
    if (err == KM_OK) {
        *ret_body = file->body;
        file->body = (ProtobufCBinaryData){0, NULL};
    }

    EVP_MD_CTX_free(ctx);
    X509_free(cert);
    if (file)
        kmh__signed__free_unpacked(file, NULL);

    ERR_clear_error();
    return err;
}

void km_signed_fingerprint(const ProtobufCBinaryData *key, char ret[KM_HSM_FINGERPRINT_LEN])
{
    uint8_t hash[EVP_MAX_MD_SIZE] = {0};

    EVP_Digest(key->data, key->len, hash, NULL, EVP_sha256(), NULL);
    for (int i = 0; i < 8; i++)
        snprintf(ret + 6 * i, 7, i < 7 ? "%05u-" : "%05u",
                 (unsigned)hash[2 * i] << 8 | hash[2 * i + 1]);
}

bool km_signed_fingerprint_equals(const char *a, const char *b)
{
    for (;; a++, b++) {
        while (*a == '-' || *a == ' ')
            a++;

        while (*b == '-' || *b == ' ')
            b++;
        if (*a != *b || *a == '\0')
            return *a == *b;
    }
}
