/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads certificate signing requests (PKCS#10). Only the public key is used: the requester must not
 * choose its own identity or extensions. Main thread.
 */
#include "cli/pki/pki.h"

#include "common/util/log.h"

#include <errno.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <string.h>

#define RSA_BITS_MIN 2048

static bool is_acceptable(const EVP_PKEY *key)
{
    if (EVP_PKEY_is_a(key, "RSA"))
        return EVP_PKEY_get_bits(key) >= RSA_BITS_MIN;
    if (EVP_PKEY_is_a(key, "EC"))
        return km_key_has_tls_curve(key);
    return EVP_PKEY_is_a(key, "ED25519");
}

/* Finds defects such as an RSA exponent of 1, a small factor, or a point at infinity. */
static bool is_well_formed(EVP_PKEY *key)
{
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_pkey(NULL, key, NULL);

    return ctx && EVP_PKEY_public_check(ctx) == 1;
}

/* Warns because a mistyped role could give a server's key an officer's rights. */
static void warn_of_other_identity(const char *path, X509_REQ *request, const char *uri)
{
    STACK_OF(X509_EXTENSION) *extensions = X509_REQ_get_extensions(request);
    GENERAL_NAMES *names = X509V3_get_d2i(extensions, NID_subject_alt_name, NULL, NULL);

    for (int i = 0; i < sk_GENERAL_NAME_num(names); i++) {
        const GENERAL_NAME *name = sk_GENERAL_NAME_value(names, i);

        if (name->type == GEN_URI &&
            strcmp((const char *)ASN1_STRING_get0_data(name->d.ia5), uri) != 0)
            km_log(KM_LOG_WARN,
                   "%s asks for %.200s, not for %s; if that is a mistake, delete the certificate",
                   path, ASN1_STRING_get0_data(name->d.ia5), uri);
    }

    GENERAL_NAMES_free(names);
    sk_X509_EXTENSION_pop_free(extensions, X509_EXTENSION_free);
}

enum km_err pki_csr_read_key(const char *path, const char *uri, EVP_PKEY **ret,
                             struct km_error *error)
{
    KM_CLEANUP(km_fclosep) FILE *file = fopen(path, "re");
    if (!file)
        return km_fail(error, KM_ERR_IO, "cannot read %s: %s", path, strerror(errno));

    KM_CLEANUP(pki_request_freep)
    X509_REQ *request = PEM_read_X509_REQ(file, NULL, NULL, (char *)"");
    if (!request)
        return km_fail(error, KM_ERR_CRYPTO, "%s contains no PEM certificate request: %s", path,
                       km_openssl_reason());

    EVP_PKEY *key = X509_REQ_get0_pubkey(request);
    if (!key || !is_acceptable(key) || !is_well_formed(key))
        return km_fail(error, KM_ERR_CRYPTO,
                       "%s has a weak or unsupported key" KM_REMEDY
                       "use P-256, P-384, P-521, Ed25519, or RSA with at least %d bits",
                       path, RSA_BITS_MIN);
    if (X509_REQ_verify(request, key) != 1)
        return km_fail(error, KM_ERR_CRYPTO,
                       "%s has an invalid signature" KM_REMEDY "ask for a new request", path);

    warn_of_other_identity(path, request, uri);
    *ret = X509_REQ_get_pubkey(request);
    return KM_OK;
}
