/* SPDX-License-Identifier: Apache-2.0
 *
 * What `keymoot identity`, `enroll` and `renew` share. Functions that return enum cli_exit log the
 * reason for a failure. All exit the process if memory runs out. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"

#include <openssl/x509.h>

/* Parses ROLE/NAME. The cluster's name in `ret` is a placeholder. */
enum cli_exit identity_parse(const char *who, struct km_identity *ret);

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

/* Does what `keymoot renew` does, but leaves a certificate from the offline CA alone, and a
 * workload's to workload_maintain. */
enum cli_exit identity_renew_if_due(void);

/* Return a memory BIO with the PEM text of their argument. Free it with BIO_free. */
BIO *identity_certificate_pem(X509 *cert);
BIO *identity_key_pem(EVP_PKEY *key);

/* Returns the content of a memory BIO (borrowed). */
ProtobufCBinaryData identity_bio_bytes(BIO *bio);

/* Prints what the cluster knows of the identity `only`, or of all if it is NULL. `*ret_n` is the
 * number of entries; a text table without any is not printed. */
enum cli_exit identity_print(const char *only, bool is_json, size_t *ret_n);

/* Adds each ROLE/NAME that the cluster knows to the object `names`: false if it is revoked. */
enum cli_exit identity_list_names(json_t *names);

/* Returns "suspended", "revoked" if all its known keys are, "active" if it has a key that is
 * neither, or else "" (static). Exits on failure. */
const char *identity_fetch_state(const char *who);

/* Prints the fingerprint of each key of `who` that is neither revoked nor expired. */
enum cli_exit identity_print_active_keys(const char *who);
