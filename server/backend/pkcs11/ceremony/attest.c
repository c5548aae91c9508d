/* SPDX-License-Identifier: Apache-2.0
 *
 * Verifies attestations that are X.509 certificate chains, such as Luna's public key
 * confirmations. Only the operator's trust anchors are trusted, never a root that is part of the
 * chain. Vendor extensions are ignored. No state; any thread.
 */
#include "server/backend/pkcs11/ceremony/signed_file.h"

#include "common/util/openssl_cleanup.h"

#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/pkcs7.h>

static STACK_OF(X509) * read_pkcs7(const ProtobufCBinaryData *file)
{
    const uint8_t *der = file->data;
    PKCS7 *bundle = d2i_PKCS7(NULL, &der, (long)file->len);
    STACK_OF(X509) *certs = NULL;

    if (bundle && PKCS7_type_is_signed(bundle) && bundle->d.sign && bundle->d.sign->cert)
        certs = X509_chain_up_ref(bundle->d.sign->cert);
    PKCS7_free(bundle);
    return certs;
}

static STACK_OF(X509) * read_certificates(const ProtobufCBinaryData *file)
{
    STACK_OF(X509) *certs = read_pkcs7(file);
    if (certs)
        return certs;

    KM_CLEANUP(km_bio_freep) BIO *bio = BIO_new_mem_buf(file->data, (int)file->len);
    certs = sk_X509_new_null();
    while (bio && certs) {
        X509 *cert = PEM_read_bio_X509(bio, NULL, NULL, "" /* no passphrase prompt */);
        if (!cert)
            break;

        if (sk_X509_push(certs, cert) <= 0)
            X509_free(cert);
    }
    return certs;
}

static bool has_number(const EVP_PKEY *key, const char *name, const ProtobufCBinaryData *number)
{
    KM_CLEANUP(km_bn_freep) BIGNUM *wanted = BN_bin2bn(number->data, (int)number->len, NULL);
    KM_CLEANUP(km_bn_freep) BIGNUM *actual = NULL;

    return wanted && EVP_PKEY_get_bn_param(key, name, &actual) == 1 && BN_cmp(wanted, actual) == 0;
}

static X509 *find_leaf(const STACK_OF(X509) * chain, const Kmh__TransportKey *key)
{
    for (int i = 0; i < sk_X509_num(chain); i++) {
        X509 *cert = sk_X509_value(chain, i);
        const EVP_PKEY *actual = X509_get0_pubkey(cert);
        if (actual && has_number(actual, OSSL_PKEY_PARAM_RSA_N, &key->modulus) &&
            has_number(actual, OSSL_PKEY_PARAM_RSA_E, &key->exponent))
            return cert;
    }

    return NULL;
}

KM_DEFINE_CLEANUP(store_ctx_freep, X509_STORE_CTX, X509_STORE_CTX_free)

static enum km_err check_path(X509 *leaf, STACK_OF(X509) * chain, STACK_OF(X509) * anchors,
                              char ret_issuer[KM_HSM_ISSUER_SIZE], struct km_error *error)
{
    KM_CLEANUP(store_ctx_freep) X509_STORE_CTX *ctx = X509_STORE_CTX_new();

    if (!ctx || X509_STORE_CTX_init(ctx, NULL, leaf, chain) != 1)
        return km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));

    X509_STORE_CTX_set0_trusted_stack(ctx, anchors);

    /* An anchor may be the certificate of a single device. */
    X509_STORE_CTX_set_flags(ctx, X509_V_FLAG_PARTIAL_CHAIN);
    if (X509_verify_cert(ctx) != 1)
        return km_fail(error, KM_ERR_DENIED,
                       "the attestation does not chain to the trust anchor: %s",
                       X509_verify_cert_error_string(X509_STORE_CTX_get_error(ctx)));

    X509_NAME_oneline(X509_get_issuer_name(leaf), ret_issuer, KM_HSM_ISSUER_SIZE);
    return KM_OK;
}

enum km_err km_attestation_check(const struct km_hsm_attestation *attestation,
                                 const Kmh__TransportKey *key, char ret_issuer[KM_HSM_ISSUER_SIZE],
                                 struct km_error *error)
{
    STACK_OF(X509) *chain = read_certificates(&attestation->chain);
    STACK_OF(X509) *anchors = read_certificates(&attestation->anchors);
    X509 *leaf = find_leaf(chain, key);
    enum km_err err;

    if (sk_X509_num(chain) <= 0 || sk_X509_num(anchors) <= 0)
        err = km_fail(error, KM_ERR_CORRUPT,
                      "the %s contains no certificates" KM_REMEDY "expected PEM, or PKCS#7 in DER",
                      sk_X509_num(chain) <= 0 ? "attestation" : "trust anchor file");
    else if (!leaf)
        err = km_fail(error, KM_ERR_DENIED,
                      "the attestation is for a different key than the one in the request");
    else
        err = check_path(leaf, chain, anchors, ret_issuer, error);

    sk_X509_pop_free(chain, X509_free);
    sk_X509_pop_free(anchors, X509_free);
    ERR_clear_error();
    return err;
}
