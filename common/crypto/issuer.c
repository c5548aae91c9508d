/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates keys and certificates with OpenSSL, for `keymoot pki` and `keymootd --dev`. The PEM text
 * of a private key is held only in OpenSSL's secure memory. No state; any thread.
 */
#include "common/crypto/issuer.h"

#include "common/util/openssl_cleanup.h"
#include "common/util/secret.h"
#include "common/util/x509_name.h"

#include <openssl/bn.h>
#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <string.h>

#define SERIAL_BITS 127

int km_pem_passphrase(char *ret, int size, int is_writing, void *arg)
{
    const struct km_secret *passphrase = arg;

    (void)is_writing;
    if (passphrase->len > (size_t)size)
        return -1;

    memcpy(ret, passphrase->data, passphrase->len);
    return (int)passphrase->len;
}

const char *km_openssl_reason(void)
{
    const char *reason = ERR_reason_error_string(ERR_peek_last_error());

    ERR_clear_error();
    return reason ? reason : "no reason given";
}

enum km_err km_issuer_generate_key(EVP_PKEY **ret, struct km_error *error)
{
    EVP_PKEY *key = EVP_EC_gen("P-256");

    if (!key)
        return km_fail(error, KM_ERR_CRYPTO, "cannot generate a key: %s", km_openssl_reason());

    *ret = key;
    return KM_OK;
}

static bool set_serial(X509 *cert)
{
    KM_CLEANUP(km_bn_freep) BIGNUM *serial = BN_new();

    return serial && BN_rand(serial, SERIAL_BITS, BN_RAND_TOP_ONE, BN_RAND_BOTTOM_ANY) == 1 &&
           BN_to_ASN1_INTEGER(serial, X509_get_serialNumber(cert));
}

bool km_key_has_tls_curve(const EVP_PKEY *key)
{
    char name[32];
    int is_explicit = 1;

    if (EVP_PKEY_get_group_name(key, name, sizeof(name), NULL) != 1 ||
        EVP_PKEY_get_int_param(key, OSSL_PKEY_PARAM_EC_DECODED_FROM_EXPLICIT_PARAMS,
                               &is_explicit) != 1)
        return false;

    int nid = OBJ_txt2nid(name);
    return !is_explicit &&
           (nid == NID_X9_62_prime256v1 || nid == NID_secp384r1 || nid == NID_secp521r1);
}

static bool set_subject(X509 *cert, const char *cluster, const char *common_name)
{
    KM_CLEANUP(km_x509_name_freep) X509_NAME *name = km_x509_name_new(cluster, common_name);

    return name && X509_set_subject_name(cert, name) == 1;
}

static bool set_validity(X509 *cert, const X509 *signer, int days)
{
    int first_day = days < 0 ? days : 0; /* negative `days` make an expired certificate */

    if (!X509_time_adj_ex(X509_getm_notBefore(cert), first_day, -KM_BACKDATE_S, NULL))
        return false;
    if (days == KM_UNTIL_CA_EXPIRES)
        return X509_set1_notAfter(cert, X509_get0_notAfter(signer)) == 1;
    return X509_time_adj_ex(X509_getm_notAfter(cert), days, 0, NULL);
}

static bool add_extensions(X509 *cert, X509 *signer, const struct km_cert_extension *extensions)
{
    X509V3_CTX ctx;

    X509V3_set_ctx(&ctx, signer, cert, NULL, NULL, 0);
    for (const struct km_cert_extension *row = extensions; row->nid != 0; row++) {
        X509_EXTENSION *extension = X509V3_EXT_nconf_nid(NULL, &ctx, row->nid, row->value);
        bool is_added = extension && X509_add_ext(cert, extension, -1) == 1;

        X509_EXTENSION_free(extension);
        if (!is_added)
            return false;
    }

    return true;
}

bool km_issuer_fill(X509 *cert, X509 *signer, const struct km_cert_extension *extensions,
                    EVP_PKEY *key, int days)
{
    return X509_set_version(cert, X509_VERSION_3) == 1 && set_serial(cert) &&
           X509_set_issuer_name(cert, X509_get_subject_name(signer)) == 1 &&
           set_validity(cert, signer, days) && X509_set_pubkey(cert, key) == 1 &&
           add_extensions(cert, signer, extensions);
}

enum km_err km_issuer_sign(const struct km_issuer *issuer, const char *common_name,
                           const struct km_cert_extension *extensions, EVP_PKEY *key, int days,
                           X509 **ret, struct km_error *error)
{
    KM_CLEANUP(km_x509_freep) X509 *cert = X509_new();
    X509 *signer = issuer->cert ? issuer->cert : cert;

    bool is_signed = cert && set_subject(cert, issuer->cluster, common_name) &&
                     km_issuer_fill(cert, signer, extensions, key, days) &&
                     X509_sign(cert, issuer->key, NULL /* the default digest */) > 0;

    if (!is_signed)
        return km_fail(error, KM_ERR_CRYPTO, "cannot create the certificate of %s: %s", common_name,
                       km_openssl_reason());

    *ret = KM_TAKE(cert);
    return KM_OK;
}

enum km_err km_issuer_init(struct km_issuer *issuer, const char *cluster, int days,
                           struct km_error *error)
{
    char constraint[KM_NAME_MAX + 32];
    const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:TRUE,pathlen:1"},
        {NID_key_usage, "critical,keyCertSign,cRLSign"},
        {NID_subject_key_identifier, "hash"},
        {NID_name_constraints, constraint},
        {0},
    };

    *issuer = (struct km_issuer){0};
    snprintf(issuer->cluster, sizeof(issuer->cluster), "%s", cluster);
    snprintf(constraint, sizeof(constraint), "critical,permitted;URI:%s", issuer->cluster);

    KM_TRY(km_issuer_generate_key(&issuer->key, error));

    return km_issuer_sign(issuer, KM_CA_COMMON_NAME, extensions, issuer->key, days, &issuer->cert,
                          error);
}

void km_issuer_fini(struct km_issuer *issuer)
{
    X509_free(issuer->cert);
    EVP_PKEY_free(issuer->key);
    *issuer = (struct km_issuer){0};
}

enum km_err km_issuer_certify(const struct km_issuer *issuer, const struct km_identity *id,
                              EVP_PKEY *key, int days, X509 **ret, struct km_error *error)
{
    struct km_issuer for_cluster = {issuer->cert, issuer->key, ""};
    char alt_name[KM_IDENTITY_MAX + sizeof("URI:")];
    const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:FALSE"},
        {NID_key_usage, "critical,digitalSignature"},
        {NID_ext_key_usage, id->role == KM_ROLE_SERVER ? "serverAuth,clientAuth" : "clientAuth"},
        {NID_subject_alt_name, alt_name},
        {NID_subject_key_identifier, "hash"},
        {NID_authority_key_identifier, "keyid:always"},
        {0},
    };

    snprintf(alt_name, sizeof(alt_name), "URI:%s", id->uri);
    snprintf(for_cluster.cluster, sizeof(for_cluster.cluster), "%s", id->cluster);
    return km_issuer_sign(&for_cluster, id->name, extensions, key, days, ret, error);
}

static enum km_err write_bio(const char *path, mode_t mode, BIO *pem, enum km_file_policy policy,
                             struct km_error *error)
{
    char *text;
    long len = BIO_get_mem_data(pem, &text);

    return km_file_write(path, mode, text, (size_t)len, policy, error);
}

enum km_err km_pem_write_cert(const char *path, X509 *cert, enum km_file_policy policy,
                              struct km_error *error)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_mem());

    if (!pem || PEM_write_bio_X509(pem, cert) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot encode %s: %s", path, km_openssl_reason());
    return write_bio(path, 0644, pem, policy, error);
}

enum km_err km_pem_write_key(const char *path, EVP_PKEY *key, enum km_file_policy policy,
                             struct km_error *error)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_secmem());

    if (!pem || PEM_write_bio_PKCS8PrivateKey(pem, key, NULL, NULL, 0, NULL, NULL) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot encode %s: %s", path, km_openssl_reason());
    return write_bio(path, 0600, pem, policy, error);
}
