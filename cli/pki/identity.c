/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts the keys and certificates of invitations and enrolled clients. Main thread.
 */
#include "cli/pki/identity.h"

#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"

#include <openssl/pem.h>
#include <string.h>

enum cli_exit identity_parse(const char *who, struct km_identity *ret)
{
    if (km_identity_parse_who("cluster", who, ret) == KM_OK)
        return CLI_OK;

    return KM_LOG_FAILURE(CLI_USAGE,
                          "invalid identity '%s': expected ROLE/NAME, such as client/web-1; a name "
                          "has " KM_NAME_SYNTAX,
                          who);
}

ProtobufCBinaryData identity_public_key(EVP_PKEY *key)
{
    uint8_t *der = NULL;
    int len = i2d_PUBKEY(key, &der);

    cli_check_allocation(len > 0);
    return km_bytes(der, (size_t)len);
}

enum cli_exit identity_take_certificate(const Kmw__Reply *reply, const char *who, EVP_PKEY *key,
                                        X509 **ret)
{
    struct km_identity identity;
    X509 *cert = NULL;

    if (reply->result_case == KMW__REPLY__RESULT_CERTIFICATE && reply->certificate &&
        reply->certificate->certificate.len > 0) {
        const uint8_t *der = reply->certificate->certificate.data;

        cert = d2i_X509(NULL, &der, (long)reply->certificate->certificate.len);
    }

    if (cert && km_identity_of(cert, &identity) == KM_OK && strcmp(identity.who, who) == 0 &&
        X509_get0_pubkey(cert) && EVP_PKEY_eq(X509_get0_pubkey(cert), key) == 1) {
        *ret = cert;
        return CLI_OK;
    }

    X509_free(cert);
    return KM_LOG_FAILURE(CLI_FAILED,
                          "the server's reply is not a certificate of %s for this key; check its "
                          "version",
                          who);
}

BIO *identity_certificate_pem(X509 *cert)
{
    BIO *pem = BIO_new(BIO_s_mem());

    cli_check_allocation(pem && PEM_write_bio_X509(pem, cert) == 1);
    return pem;
}

BIO *identity_key_pem(EVP_PKEY *key)
{
    BIO *pem = BIO_new(BIO_s_secmem());

    cli_check_allocation(pem &&
                         PEM_write_bio_PKCS8PrivateKey(pem, key, NULL, NULL, 0, NULL, NULL) == 1);
    return pem;
}

ProtobufCBinaryData identity_bio_bytes(BIO *bio)
{
    char *data = NULL;
    long len = BIO_get_mem_data(bio, &data);

    return km_bytes(data, (size_t)len);
}
