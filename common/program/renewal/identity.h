/* SPDX-License-Identifier: Apache-2.0
 *
 * The keys and certificates of identities. Functions that return enum cli_exit log the reason for a
 * failure. All exit the process if memory runs out. Main thread only.
 */
#pragma once

#include "common/program/client/connect.h"

#include <openssl/x509.h>

/* Returns the SubjectPublicKeyInfo of `key` in DER. Free it with identity_der_free. */
ProtobufCBinaryData identity_public_key(EVP_PKEY *key);

/* Frees der->data with OPENSSL_free. */
void identity_der_free(ProtobufCBinaryData *der);

/* Decodes the certificate in `reply`, and checks that it is of `who` and for `key`. Free `*ret`
 * with X509_free. */
enum cli_exit identity_take_certificate(const Kmw__Reply *reply, const char *who, EVP_PKEY *key,
                                        X509 **ret);

/* Exchanges `jwt` for a workload's certificate of `key`, which the caller frees with X509_free.
 * May take the content of `conf`, whose certificate and key it does not read. Logs nothing.
 * Errors: KM_ERR_CONF, and those of cluster_try_call. */
enum km_err identity_exchange(struct km_client_conf *conf, ProtobufCBinaryData jwt, EVP_PKEY *key,
                              X509 **ret, struct km_error *error);

/* Return a memory BIO with the PEM text of their argument. Free it with BIO_free. */
BIO *identity_certificate_pem(X509 *cert);
BIO *identity_key_pem(EVP_PKEY *key);

/* Returns the content of a memory BIO (borrowed). */
ProtobufCBinaryData identity_bio_bytes(BIO *bio);
