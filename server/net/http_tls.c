/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts certificates and keys between OpenSSL and GnuTLS. GnuTLS reads none of the server's
 * files and trusts no CA, so both are handled as on the other ports. Any thread.
 */
#include "server/net/http_tls.h"

#include <openssl/err.h>
#include <openssl/x509.h>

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

int km_http_tls_credentials(const struct km_tls *tls, gnutls_pcert_st **ret_chain,
                            unsigned *ret_chain_len, gnutls_privkey_t *ret_key)
{
    gnutls_pcert_st *chain = gnutls_calloc(KM_TLS_CHAIN_MAX, sizeof(*chain));
    gnutls_privkey_t key = NULL;
    unsigned n = 0;

    int rc = chain ? gnutls_privkey_init(&key) : GNUTLS_E_MEMORY_ERROR;
    if (rc == 0)
        rc = copy_key(km_tls_key(tls), key);

    while (rc == 0 && km_tls_certificate(tls, n)) {
        rc = copy_certificate(km_tls_certificate(tls, n), &chain[n]);
        n += rc == 0;
    }

    if (rc != 0) {
        while (n > 0)
            gnutls_pcert_deinit(&chain[--n]);
        gnutls_free(chain);
        gnutls_privkey_deinit(key);
        return rc;
    }

    *ret_chain = chain;
    *ret_chain_len = n;
    *ret_key = key;
    return 0;
}

enum km_err km_http_tls_verify(struct km_tls *tls, const gnutls_datum_t *certs, unsigned n,
                               struct km_identity *ret, struct km_error *error)
{
    STACK_OF(X509) *chain = sk_X509_new_null();
    enum km_err err = KM_OK;

    for (unsigned i = 0; !err && i < n; i++) {
        const uint8_t *at = certs[i].data;
        X509 *cert = d2i_X509(NULL, &at, certs[i].size);

        if (!cert || at != certs[i].data + certs[i].size || sk_X509_push(chain, cert) <= 0) {
            X509_free(cert);
            ERR_clear_error();
            err = km_fail(error, KM_ERR_IDENTITY, "cannot decode certificate %u", i + 1);
        }
    }

    if (!err)
        err = km_tls_verify_client(tls, chain, ret, error);

    sk_X509_pop_free(chain, X509_free);
    return err;
}
