/* SPDX-License-Identifier: Apache-2.0
 *
 * Signs and verifies the CA's own statements. No state; any thread.
 */
#include "common/crypto/ca_consent.h"

#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>

#define CA_FILE_MAX (1024 * 1024)
#define PURPOSE "keymoot consent to an invitation"
#define TERMS_SIZE (KM_IDENTITY_MAX + KM_HEX_SIZE(KM_SHA256_LEN))

static bool has_ca(const char *ca_path, bool (*matches)(X509 *ca, const void *arg), const void *arg)
{
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;
    bool is_found = false;

    if (km_file_read(ca_path, CA_FILE_MAX, &text, &len, NULL) != KM_OK)
        return false;

    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_mem_buf(text, (int)len);
    while (pem && !is_found) {
        KM_CLEANUP(km_x509_freep) X509 *ca = PEM_read_bio_X509_AUX(pem, NULL, NULL, (char[]){""});
        if (!ca)
            break;

        is_found = X509_check_ca(ca) != 0 && matches(ca, arg);
    }

    ERR_clear_error();
    return is_found;
}

static bool has_key_of(X509 *ca, const void *cert)
{
    return EVP_PKEY_eq(X509_get0_pubkey(ca), X509_get0_pubkey(cert)) == 1;
}

bool km_ca_is_listed(const char *ca_path, const X509 *cert)
{
    return has_ca(ca_path, has_key_of, cert);
}

static bool is_signer_of(X509 *ca, const void *statement)
{
    return km_statement_is_signed_by(statement, ca);
}

bool km_ca_has_signed(const char *ca_path, const struct km_statement *statement)
{
    return has_ca(ca_path, is_signer_of, statement);
}

/* The result borrows `terms`. */
static struct km_statement statement_of(const char *uri, ProtobufCBinaryData public_key,
                                        char terms[TERMS_SIZE])
{
    uint8_t hash[KM_SHA256_LEN];
    char hex[KM_HEX_SIZE(KM_SHA256_LEN)];

    km_sha256(public_key.data, public_key.len, hash);
    snprintf(terms, TERMS_SIZE, "%s\n%s", uri, km_hex_encode(hash, sizeof(hash), hex, sizeof(hex)));
    return (struct km_statement){.purpose = PURPOSE, .data = km_text_bytes(terms)};
}

enum km_err km_ca_consent_sign(const struct km_issuer *ca, const char *uri,
                               ProtobufCBinaryData public_key, ProtobufCBinaryData *ret,
                               struct km_error *error)
{
    char terms[TERMS_SIZE];
    struct km_statement statement = statement_of(uri, public_key, terms);
    enum km_err err = km_statement_sign_with(&statement, ca->key);

    *ret = statement.signature;
    return err ? km_fail(error, err, "cannot sign with the CA's key") : KM_OK;
}

bool km_ca_consent_verify(const char *ca_path, const char *uri, ProtobufCBinaryData public_key,
                          ProtobufCBinaryData signature)
{
    char terms[TERMS_SIZE];
    struct km_statement statement = statement_of(uri, public_key, terms);

    statement.signature = signature;
    return km_ca_has_signed(ca_path, &statement);
}
