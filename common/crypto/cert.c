/* SPDX-License-Identifier: Apache-2.0
 *
 * Certificate objects. A certificate that OpenSSL cannot parse is stored anyway. If it can be
 * parsed, its public key is extracted and must match any CKA_PUBLIC_KEY_INFO in the template. No
 * state; any thread.
 */
#include "common/crypto/cert.h"

#include "common/util/try.h"
#include "common/wire/x509.h"

#include <openssl/evp.h>
#include <openssl/x509.h>

#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define CATEGORY_MAX 3

static bool is_empty(const ProtobufCBinaryData *value)
{
    return !value || value->len == 0;
}

/* A certificate needs either a value, or a URL and the hashes that identify it (PKCS#11 v3.2 tables
 * 20 to 22). */
static CK_RV check_form(const struct km_cert *cert, struct km_error *error)
{
    if (cert->type > CKC_WTLS)
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                          "CKA_CERTIFICATE_TYPE is not supported");
    if (cert->category > CATEGORY_MAX)
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                          "CKA_CERTIFICATE_CATEGORY must be 0 to %d", CATEGORY_MAX);
    if (!is_empty(cert->value))
        return CKR_OK;
    if (is_empty(cert->url))
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                          "CKA_VALUE must not be empty unless CKA_URL is given");
    if (is_empty(cert->hash_of_subject))
        return km_fail_rv(error, CKR_TEMPLATE_INCOMPLETE,
                          "CKA_HASH_OF_SUBJECT_PUBLIC_KEY is required with CKA_URL");

    if (is_empty(cert->hash_of_issuer))
        return km_fail_rv(error, CKR_TEMPLATE_INCOMPLETE,
                          "CKA_HASH_OF_ISSUER_PUBLIC_KEY is required with CKA_URL");
    return CKR_OK;
}

/* The check value is the first three bytes of the SHA-1 hash (PKCS#11 v3.2 4.6.2). */
static CK_RV check_check_value(OSSL_LIB_CTX *libctx, const struct km_cert *cert,
                               struct km_cert_derived *ret, struct km_error *error)
{
    uint8_t hash[EVP_MAX_MD_SIZE];
    bool is_unwanted = cert->check_value && cert->check_value->len == 0;

    if (is_empty(cert->value) || is_unwanted)
        return CKR_OK;
    if (EVP_Q_digest(libctx, "SHA1", NULL, cert->value->data, cert->value->len, hash, NULL) != 1)
        return km_fail_rv(error, CKR_HOST_MEMORY, "cannot compute CKA_CHECK_VALUE");
    if (cert->check_value && (cert->check_value->len != KM_CHECK_VALUE_LEN ||
                              memcmp(cert->check_value->data, hash, KM_CHECK_VALUE_LEN) != 0))
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                          "CKA_CHECK_VALUE does not match the certificate");

    memcpy(ret->check_value, hash, KM_CHECK_VALUE_LEN);
    ret->check_value_len = KM_CHECK_VALUE_LEN;
    return CKR_OK;
}

static CK_RV check_public_key_info(const struct km_cert *cert, struct km_cert_derived *ret,
                                   struct km_error *error)
{
    if (cert->type != CKC_X_509 || is_empty(cert->value))
        return CKR_OK;

    const ProtobufCBinaryData *given = cert->public_key_info;
    ProtobufCBinaryData info = km_x509_copy_key_info(*cert->value);

    if (info.data && !is_empty(given) && !km_bytes_equal(*given, info)) {
        free(info.data);
        return km_fail_rv(error, CKR_TEMPLATE_INCONSISTENT,
                          "CKA_PUBLIC_KEY_INFO does not match the certificate");
    }

    ret->public_key_info = info.data;
    ret->public_key_info_len = info.len;
    return CKR_OK;
}

CK_RV km_cert_check(OSSL_LIB_CTX *libctx, const struct km_cert *cert, struct km_cert_derived *ret,
                    struct km_error *error)
{
    struct km_cert_derived derived = {.check_value_len = 0};

    KM_TRY(check_form(cert, error));
    KM_TRY(check_check_value(libctx, cert, &derived, error));
    KM_TRY(check_public_key_info(cert, &derived, error));
    *ret = derived;
    return CKR_OK;
}

const uint8_t *km_cert_issuer_key(ProtobufCBinaryData cka_id)
{
    if (cka_id.len != KM_ISSUER_ID_LEN ||
        memcmp(cka_id.data, KM_ISSUER_ID_PREFIX, KM_ISSUER_ID_PREFIX_LEN) != 0)
        return NULL;

    return cka_id.data + KM_ISSUER_ID_PREFIX_LEN;
}
