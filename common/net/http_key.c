/* SPDX-License-Identifier: Apache-2.0
 *
 * The key and the self-signed certificate of the metrics port. GnuTLS never gets the server's TLS
 * key, only one that is derived from it one way. No CA certifies that key, so nothing else accepts
 * it. It needs no file, and lasts as long as the TLS key. No state; any thread.
 */
#include "common/net/http_tls.h"

#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/secret.h"

#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/hmac.h>
#include <openssl/pem.h>

#define KEY_CONTEXT "keymoot metrics key"
#define VALID_DAYS 36500

/* Returns NULL on failure. */
static EVP_PKEY *derive_key(const EVP_PKEY *tls_key)
{
    /* An ECPrivateKey on P-256 (RFC 5915). OpenSSL computes the public key that it omits. */
    struct {
        uint8_t header[7];
        uint8_t scalar[32];
        uint8_t curve[12];
    } der = {
        .header = {0x30, 0x31, 0x02, 0x01, 0x01, 0x04, 0x20},
        .curve = {0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07},
    };
    const uint8_t *at = (const uint8_t *)&der;
    uint8_t *secret = NULL;
    EVP_PKEY *key = NULL;

    int len = i2d_PrivateKey(tls_key, &secret);
    if (len <= 0)
        return NULL;

    if (HMAC(EVP_sha256(), secret, len, (const uint8_t *)KEY_CONTEXT, sizeof(KEY_CONTEXT) - 1,
             der.scalar, NULL)) {
        der.scalar[0] &= 0x7f; /* below the order of the curve */
        key = d2i_PrivateKey(EVP_PKEY_EC, NULL, &at, sizeof(der));
    }

    /* GnuTLS needs the public key in the encoding. */
    if (key)
        (void)EVP_PKEY_set_int_param(key, OSSL_PKEY_PARAM_EC_INCLUDE_PUBLIC, 1);

    km_wipe(&der, sizeof(der));
    OPENSSL_clear_free(secret, (size_t)len);
    return key;
}

/* Returns NULL unless `file`, which may be NULL, has a certificate that `key` has signed. */
static X509 *read_certificate(BIO *file, EVP_PKEY *key)
{
    KM_CLEANUP(km_x509_freep)
    X509 *cert = file ? PEM_read_bio_X509(file, NULL, NULL, (char *)"") : NULL;
    bool is_signed = cert && X509_verify(cert, key) == 1;

    ERR_clear_error();
    return is_signed ? KM_TAKE(cert) : NULL;
}

/* km_pem_write_cert would change the file's mode, which the sandbox forbids. */
static enum km_err write_certificate(const char *path, X509 *cert, struct km_error *error)
{
    char text[2048];
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_mem());
    int len = pem && PEM_write_bio_X509(pem, cert) ? BIO_read(pem, text, sizeof(text)) : 0;

    if (len <= 0)
        return km_fail(error, KM_ERR_CRYPTO, "cannot encode %s: %s", path, km_openssl_reason());

    return km_file_write(path, 0600, text, (size_t)len, KM_FILE_REPLACE, error);
}

enum km_err km_http_tls_load(const struct km_tls *tls, const char *path, struct km_issuer *ret,
                             struct km_error *error)
{
    /* All servers share the name, which never has to resolve; .internal is for private use. */
    static const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:FALSE"},
        {NID_key_usage, "critical,digitalSignature"},
        {NID_ext_key_usage, "serverAuth"},
        {NID_subject_alt_name, "DNS:keymoot.internal"},
        {NID_subject_key_identifier, "hash"},
        {NID_authority_key_identifier, "keyid:always"},
        {0},
    };
    const struct km_identity *self = km_tls_self(tls);

    *ret = (struct km_issuer){.key = derive_key(km_tls_key(tls))};
    if (!ret->key)
        return km_fail(error, KM_ERR_CRYPTO, "cannot derive the key for %s: %s", path,
                       km_openssl_reason());

    /* Prometheus trusts these exact bytes, so they must not change with a restart. */
    KM_CLEANUP(km_bio_freep) BIO *file = BIO_new_file(path, "re");
    if (!file && km_file_exists(path))
        return km_fail(error, KM_ERR_IO,
                       "cannot read %s: %s" KM_REMEDY "give it to the server's user", path,
                       km_openssl_reason());

    ret->cert = read_certificate(file, ret->key);
    if (ret->cert)
        return KM_OK;

    km_log(KM_LOG_INFO, "writing a new %s; add it to Prometheus's ca_file", path);
    snprintf(ret->cluster, sizeof(ret->cluster), "%s", self->cluster);

    KM_TRY(km_issuer_sign(ret, self->name, extensions, ret->key, VALID_DAYS, &ret->cert, error));
    return write_certificate(path, ret->cert, error);
}
