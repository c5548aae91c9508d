/* SPDX-License-Identifier: Apache-2.0
 *
 * Attestations that are chains of X.509 certificates, as Luna's public key confirmations are. Only
 * the anchors are believed: a root that comes along with the chain is the sender's. Makers' own
 * extensions are not read.
 */
#include "server/backend/pkcs11/ceremony/attest.h"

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

static STACK_OF(X509) * read_pem(const ProtobufCBinaryData *file)
{
    BIO *bio = BIO_new_mem_buf(file->data, (int)file->len);

    STACK_OF(X509) *certs = sk_X509_new_null();
    X509 *cert;

    while (bio && certs &&
           (cert = PEM_read_bio_X509(bio, NULL, NULL, "" /* asks for no passphrase */)))
        if (sk_X509_push(certs, cert) <= 0)
            X509_free(cert);
    BIO_free(bio);
    return certs;
}

static STACK_OF(X509) * read_certificates(const ProtobufCBinaryData *file)
{
    STACK_OF(X509) *certs = read_pkcs7(file);

    return certs ? certs : read_pem(file);
}

static bool has_number(const EVP_PKEY *key, const char *name, const ProtobufCBinaryData *number)
{
    BIGNUM *wanted = BN_bin2bn(number->data, (int)number->len, NULL);
    BIGNUM *there = NULL;
    bool is_equal =
        wanted && EVP_PKEY_get_bn_param(key, name, &there) == 1 && BN_cmp(wanted, there) == 0;

    BN_free(wanted);
    BN_free(there);
    return is_equal;
}

static X509 *find_leaf(const STACK_OF(X509) * chain, const Kmh__TransportKey *key)
{
    for (int i = 0; i < sk_X509_num(chain); i++) {
        X509 *cert = sk_X509_value(chain, i);
        const EVP_PKEY *there = X509_get0_pubkey(cert);
        if (there && has_number(there, OSSL_PKEY_PARAM_RSA_N, &key->modulus) &&
            has_number(there, OSSL_PKEY_PARAM_RSA_E, &key->exponent))
            return cert;
    }

    return NULL;
}

static enum km_err check_path(X509 *leaf, STACK_OF(X509) * chain, STACK_OF(X509) * anchors,
                              struct km_error *error)
{
    X509_STORE_CTX *ctx = X509_STORE_CTX_new();
    enum km_err err = KM_OK;

    if (!ctx || X509_STORE_CTX_init(ctx, NULL, leaf, chain) != 1) {
        X509_STORE_CTX_free(ctx);
        return km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));
    }

    X509_STORE_CTX_set0_trusted_stack(ctx, anchors);
    X509_STORE_CTX_set_flags(
        ctx, X509_V_FLAG_PARTIAL_CHAIN); /* an anchor may be one device's certificate */
    if (X509_verify_cert(ctx) == 1)
        X509_NAME_oneline(X509_get_issuer_name(leaf), error->reason, sizeof(error->reason));
    else
        err = km_fail(error, KM_ERR_DENIED, "the attestation does not lead to the trust anchor: %s",
                      X509_verify_cert_error_string(X509_STORE_CTX_get_error(ctx)));

    X509_STORE_CTX_free(ctx);
    return err;
}

enum km_err km_attestation_check(const struct km_hsm_attestation *attestation,
                                 const Kmh__TransportKey *key, struct km_error *error)
{
    STACK_OF(X509) *chain = read_certificates(&attestation->chain),
                   *anchors = read_certificates(&attestation->anchors);
    X509 *leaf = find_leaf(chain, key);
    enum km_err err;

    if (sk_X509_num(chain) <= 0 || sk_X509_num(anchors) <= 0)
        err =
            km_fail(error, KM_ERR_CORRUPT, "the %s has no certificates, in PEM or as PKCS#7 in DER",
                    sk_X509_num(chain) <= 0 ? "attestation" : "trust anchor's file");
    else if (!leaf)
        err =
            km_fail(error, KM_ERR_DENIED, "the attestation is for another key than the request's");
    else
        err = check_path(leaf, chain, anchors, error);

    sk_X509_pop_free(chain, X509_free);
    sk_X509_pop_free(anchors, X509_free);
    ERR_clear_error();
    return err;
}
