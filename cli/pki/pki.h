/* SPDX-License-Identifier: Apache-2.0
 *
 * The files of `keymoot pki`: a CA directory (ca.crt and ca.key) and certificate/key pairs.
 */
#pragma once

#include "common/crypto/issuer.h"
#include "common/program/renewal/pem_file.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/secret.h"

#include <glob.h>
#include <stdbool.h>

#define PKI_CA_DAYS 3653 /* ten years, with their leap days */
#define PKI_CLIENT_DAYS 365
#define PKI_PATH_MAX 4096
#define PKI_TIME_SIZE 32

KM_DEFINE_CLEANUP(pki_request_freep, X509_REQ, X509_REQ_free)

/* The names of a certificate file and its key file. */
struct pki_paths {
    char cert[PKI_PATH_MAX];
    char key[PKI_PATH_MAX];
};

/* Sets `ret` to DIR/NAME.crt and DIR/NAME.key, or to NAME.crt and NAME.key if `dir` is NULL.
 * Errors: KM_ERR_ARG (too long). */
enum km_err pki_paths_init(struct pki_paths *ret, const char *dir, const char *name,
                           struct km_error *error) KM_CHECKED;

/* Creates or replaces a public file with the memory BIO `text`, which it frees. Errors: KM_ERR_IO.
 */
enum km_err pki_write_text(const char *path, BIO *text, struct km_error *error) KM_CHECKED;

/* Writes the cluster's name if `cert` is a CA from `keymoot pki init`, and else "". */
void pki_ca_cluster(const X509 *cert, char ret[KM_NAME_MAX + 1]);

/* Reads a PEM private key that only its owner may access. Free it with EVP_PKEY_free. Errors:
 * those of km_tls_key_read. */
enum km_err pki_read_key(const char *path, EVP_PKEY **ret, struct km_error *error) KM_CHECKED;

/* Checks that a process that trusts the CA file `ca` would now accept `cert` in its role. `others`
 * may contain the intermediate CAs. Returns a memory BIO with the PEM text of `cert` and of those;
 * free it with BIO_free. Errors: KM_ERR_IDENTITY, with only the cause as the reason. */
enum km_err pki_build_chain(const char *ca, X509 *cert, STACK_OF(X509) * others, BIO **ret,
                            struct km_error *error) KM_CHECKED;

/* Reads DIR/ca.crt and DIR/ca.key into the zeroed `ret` and checks that they match. ret->cluster is
 * as for pki_ca_cluster. The caller calls km_issuer_fini, also after a failure. Errors: KM_ERR_ARG,
 * KM_ERR_IO, KM_ERR_CRYPTO. */
enum km_err pki_ca_read(const char *dir, struct km_issuer *ret, struct km_error *error) KM_CHECKED;

/* Returns the public key of the PEM certificate signing request in `path`, if the request's
 * signature is valid and the key is strong and usable with TLS 1.3. Free it with EVP_PKEY_free.
 * Logs a warning if it names another identity than `uri`. Errors: KM_ERR_IO, KM_ERR_CRYPTO. */
enum km_err pki_csr_read_key(const char *path, const char *uri, EVP_PKEY **ret,
                             struct km_error *error) KM_CHECKED;

/* Finds the files in `dir` that match `pattern`, which may have braces. Returns false, and still
 * finds the others, if it has logged that a directory is unreadable. Free `ret` with globfree. */
bool pki_list_files(const char *dir, const char *pattern, glob_t *ret) KM_CHECKED;

/* Checks that pki_pair_write may replace the files that exist. Errors: KM_ERR_EXISTS. */
enum km_err pki_pair_check(const struct pki_paths *paths, bool is_forced,
                           struct km_error *error) KM_CHECKED;

/* Writes a certificate and its key. An existing pair is replaced only if `is_forced`. The call can
 * be repeated after an interruption. Errors: KM_ERR_EXISTS, and those of admin_key_encode. */
enum km_err pki_pair_write(const struct pki_paths *paths, X509 *cert, EVP_PKEY *key, bool is_forced,
                           struct km_error *error) KM_CHECKED;

/* Issues the certificate of ROLE/NAME in `cluster` for `key`, with the default lifetime. Free it
 * with X509_free. Errors: KM_ERR_IDENTITY, KM_ERR_CONF (the CA has less than a day left),
 * KM_ERR_CRYPTO. */
enum km_err pki_certify(const struct km_issuer *ca, const char *cluster, const char *role,
                        const char *name, EVP_PKEY *key, X509 **ret,
                        struct km_error *error) KM_CHECKED;

/* Formats `time` as "2027-01-31T12:00:00Z" and returns `ret`. */
const char *pki_format_time(const ASN1_TIME *time, char ret[PKI_TIME_SIZE]);

/* Returns the number of whole days until `cert` expires; negative if it has expired. */
int pki_days_left(const X509 *cert);
