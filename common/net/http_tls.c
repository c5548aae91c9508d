/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts certificates and keys between OpenSSL and GnuTLS. GnuTLS reads none of the server's
 * files and trusts no CA, so both are handled as on the other ports. Any thread.
 */
#include "common/net/http_tls.h"

#include "common/util/log_limiter.h"
#include "common/wire/handshake.h"

#include <openssl/x509.h>

/* In bytes. GnuTLS needs quadratic time for the lists in a certificate. */
#define MESSAGE_MAX 8192

static int copy_certificate(const X509 *cert, gnutls_pcert_st *ret)
{
    uint8_t *der = NULL;
    int len = i2d_X509(cert, &der);

    if (len <= 0)
        return GNUTLS_E_MEMORY_ERROR;

    const gnutls_datum_t datum = {der, (unsigned)len};
    int rc = gnutls_pcert_import_x509_raw(ret, &datum, GNUTLS_X509_FMT_DER, 0);

    OPENSSL_free(der);
    return rc;
}

static int copy_key(const EVP_PKEY *key, gnutls_privkey_t to)
{
    uint8_t *der = NULL;
    int len = i2d_PrivateKey(key, &der);

    if (len <= 0)
        return GNUTLS_E_MEMORY_ERROR;

    const gnutls_datum_t datum = {der, (unsigned)len};
    int rc = gnutls_privkey_import_x509_raw(to, &datum, GNUTLS_X509_FMT_DER, NULL, 0);

    OPENSSL_clear_free(der, (size_t)len);
    return rc;
}

int km_http_tls_credentials(const struct km_issuer *own, gnutls_pcert_st **ret_cert,
                            gnutls_privkey_t *ret_key)
{
    gnutls_pcert_st *cert = gnutls_calloc(1, sizeof(*cert));
    gnutls_privkey_t key = NULL;

    int rc = cert ? gnutls_privkey_init(&key) : GNUTLS_E_MEMORY_ERROR;
    if (rc == 0)
        rc = copy_key(own->key, key);
    if (rc == 0)
        rc = copy_certificate(own->cert, cert);

    if (rc != 0) {
        gnutls_free(cert);
        gnutls_privkey_deinit(key);
        return rc;
    }

    *ret_cert = cert;
    *ret_key = key;
    return 0;
}

static int on_message(gnutls_session_t session, unsigned type, unsigned when, unsigned is_incoming,
                      const gnutls_datum_t *body)
{
    struct km_error error = {0};

    (void)session, (void)when;
    if (!is_incoming)
        return 0;

    if (body->size > MESSAGE_MAX)
        km_error_set(&error, "a message is longer than %d bytes", MESSAGE_MAX);
    else if (km_handshake_check(TLS1_3_VERSION, type, km_bytes(body->data, body->size), &error))
        return 0;

    KM_LOG_LIMITED(KM_LOG_WARN, "refused a handshake at http_address: %s", KM_ERROR_TEXT(&error));
    return GNUTLS_E_CERTIFICATE_ERROR;
}

void km_http_tls_check_messages(gnutls_session_t session)
{
    gnutls_handshake_set_hook_function(session, GNUTLS_HANDSHAKE_ANY, GNUTLS_HOOK_PRE, on_message);
}

enum km_err km_http_tls_verify(struct km_tls *tls, const gnutls_datum_t *certs, unsigned n,
                               struct km_identity *ret, struct km_error *error)
{
    ProtobufCBinaryData der[KM_TLS_CHAIN_MAX] = {0};
    size_t len = 0;

    for (; len < n && len < KM_TLS_CHAIN_MAX; len++)
        der[len] = km_bytes(certs[len].data, certs[len].size);

    STACK_OF(X509) *chain = km_x509_decode_chain(der, len, error);
    enum km_err err = chain ? km_tls_verify_client(tls, chain, ret, error) : KM_ERR_IDENTITY;

    sk_X509_pop_free(chain, X509_free);
    return err;
}
