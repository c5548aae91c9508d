/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes the keys and certificates of identities, checks the certificates that the cluster
 * issues, and exchanges a workload's JWT for one. Main thread.
 */
#include "common/program/renewal/identity.h"

#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"

#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>

ProtobufCBinaryData identity_public_key(EVP_PKEY *key)
{
    uint8_t *der = NULL;
    int len = i2d_PUBKEY(key, &der);

    km_check_allocation(len > 0);
    return km_bytes(der, (size_t)len);
}

void identity_der_free(ProtobufCBinaryData *der)
{
    OPENSSL_free(der->data);
}

/* Returns NULL unless `reply` has the certificate of an identity for `key`. */
static X509 *decode_certificate(const Kmw__Reply *reply, EVP_PKEY *key,
                                struct km_identity *ret_identity)
{
    if (reply->result_case != KMW__REPLY__RESULT_CERTIFICATE || !reply->certificate ||
        reply->certificate->certificate.len == 0)
        return NULL;

    KM_CLEANUP(km_x509_freep)
    X509 *cert = km_x509_decode(reply->certificate->certificate, KM_X509_IDENTITY);

    if (cert && km_identity_of(cert, ret_identity) == KM_OK && X509_get0_pubkey(cert) &&
        EVP_PKEY_eq(X509_get0_pubkey(cert), key) == 1)
        return KM_TAKE(cert);
    return NULL;
}

enum cli_exit identity_take_certificate(const Kmw__Reply *reply, const char *who, EVP_PKEY *key,
                                        X509 **ret)
{
    struct km_identity identity;
    KM_CLEANUP(km_x509_freep) X509 *cert = decode_certificate(reply, key, &identity);

    if (!cert || strcmp(identity.who, who) != 0)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the server's reply is not a certificate of %s for this key" KM_REMEDY
                              "check its version",
                              who);

    *ret = KM_TAKE(cert);
    return CLI_OK;
}

enum km_err identity_exchange(struct km_client_conf *conf, ProtobufCBinaryData jwt, EVP_PKEY *key,
                              X509 **ret, struct km_error *error)
{
    Kmw__IdentityExchange body = KMW__IDENTITY_EXCHANGE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;
    KM_CLEANUP(identity_der_free) ProtobufCBinaryData public_key = identity_public_key(key);
    struct km_identity identity;

    /* Connect anonymously, because an existing certificate may have ended. */
    free(conf->certificate);
    conf->certificate = NULL;
    if (km_client_new(conf, NULL /* previous */, &client, error) != KM_OK)
        return KM_ERR_CONF;

    body.public_key = public_key;
    body.jwt = jwt;
    KM_TRY(cluster_try_call(client, &request, &reply, error));

    KM_CLEANUP(km_x509_freep) X509 *cert = decode_certificate(reply, key, &identity);
    if (!cert || !identity.is_workload)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    *ret = KM_TAKE(cert);
    return KM_OK;
}

BIO *identity_certificate_pem(X509 *cert)
{
    BIO *pem = BIO_new(BIO_s_mem());

    km_check_allocation(pem && PEM_write_bio_X509(pem, cert) == 1);
    return pem;
}

BIO *identity_key_pem(EVP_PKEY *key)
{
    BIO *pem = BIO_new(BIO_s_secmem());

    km_check_allocation(pem &&
                        PEM_write_bio_PKCS8PrivateKey(pem, key, NULL, NULL, 0, NULL, NULL) == 1);
    return pem;
}

ProtobufCBinaryData identity_bio_bytes(BIO *bio)
{
    char *data = NULL;
    long len = BIO_get_mem_data(bio, &data);

    return km_bytes(data, (size_t)len);
}
