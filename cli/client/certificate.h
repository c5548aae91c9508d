/* SPDX-License-Identifier: Apache-2.0
 *
 * The certificates of keys in a token. A chain is a key's certificate followed by its issuers, each
 * after a certificate that it has signed. With cross-signed CAs it has several paths. The functions
 * log their own errors, and return CLI_OK or the exit status. Main thread only.
 */
#pragma once

#include "cli/client/key.h"
#include "common/util/expiry.h"

#include <openssl/x509.h>

/* Checks that the chain of `certificate` may replace `old`, which certificate_read_output has read
 * from `path`. Refuses a bundle and a CA's file. `remedy` is NULL if the certificate is for the
 * current version. Otherwise the file must be that of the same version, or `remedy` is advised. */
enum cli_exit certificate_check_replacement(const char *path, const STACK_OF(X509) * old,
                                            const X509 *certificate, const char *remedy);

/* Returns a copy of `key`, which the caller frees, in the encoding that keymoot stores: a named
 * curve and an uncompressed point, or plain RSA for RSASSA-PSS. NULL: OpenSSL cannot copy it. */
EVP_PKEY *certificate_normalize_key(const EVP_PKEY *key);

/* True if `certificate` is for `key`, a public or private key, in whatever encoding. */
bool certificate_has_key(const X509 *certificate, const EVP_PKEY *key);

/* Returns how many certificates in `list` are for `key` and valid at present. */
int certificate_count_valid(const STACK_OF(X509) * list, const EVP_PKEY *key);

/* Returns the first of `keys` that `certificate` is for, in whatever encoding (borrowed), or NULL.
 */
const Kmw__KeyInfo *certificate_find_key(const X509 *certificate, const struct key_list *keys);

/* What a certificate has that certificate_find misses, although it is for the key. The servers do
 * not relate such a certificate to its key. */
#define CERTIFICATE_OTHER_ENCODING \
    "a compressed point, explicit curve parameters or the key type RSASSA-PSS"

/* Turns `certificates` into the chain of `key`, a public or private key. Fails if none of them is
 * for that key. Of several, it prefers one that is valid, then one from a CA, then the last to
 * expire. Removes duplicates and, with a warning, certificates that are not part of the chain.
 * `source` names their file in messages. If it `has_other_keys`, such certificates are expected. */
enum cli_exit certificate_chain_order(STACK_OF(X509) * certificates, const EVP_PKEY *key,
                                      bool has_other_keys, const char *source);

/* Stores `chain` for the private key `version`, and removes that version's other certificates. This
 * needs a client's login. It can be repeated after an interruption. `ret_is_changed` may be NULL;
 * it gets false if the version had exactly this chain. */
enum cli_exit certificate_chain_store(struct login *login, const Kmw__KeyInfo *version,
                                      const STACK_OF(X509) * chain, bool *ret_is_changed);

/* Why a chain is fetched. This matters if the version has several certificates: any client with
 * `import` can add one, even without the PIN. */
enum certificate_purpose {
    CERTIFICATE_TO_SHOW,  /* of several, takes the last to expire, with a warning */
    CERTIFICATE_TO_RENEW, /* several are an error */
};

/* Fetches the chain of the private key `version`, which is empty if it has no certificate. Free
 * `*ret` with certificate_chain_free. */
enum cli_exit certificate_chain_fetch(struct login *login, const Kmw__KeyInfo *version,
                                      enum certificate_purpose purpose, STACK_OF(X509) * *ret);

/* Extends `chain` with the issuers that are stored for any version of the key of `version`, or are
 * among `others`, which may be NULL. If it has issuers, it only gains paths to other roots. */
enum cli_exit certificate_chain_complete(struct login *login, const Kmw__KeyInfo *version,
                                         const STACK_OF(X509) * others, STACK_OF(X509) * chain);

/* Writes `chain` with key_write_pem. */
enum cli_exit certificate_chain_write(const char *path, const STACK_OF(X509) * chain);

/* Returns the certificate of `chain` that expires first (borrowed), or NULL if it is empty. */
const X509 *certificate_chain_first_to_expire(const STACK_OF(X509) * chain);

/* Returns when that certificate expires, in milliseconds since 1970, or 0. */
uint64_t certificate_chain_end_ms(const STACK_OF(X509) * chain);

/* Frees the list and its certificates. Accepts NULL. */
void certificate_chain_free(STACK_OF(X509) * chain);
KM_DEFINE_CLEANUP(certificate_chain_freep, STACK_OF(X509), certificate_chain_free)

/* Returns the first certificate in `list` with the public key of `version` (borrowed), or NULL. */
X509 *certificate_find(const STACK_OF(X509) * list, const Kmw__KeyInfo *version);

/* True if `certificate` names `issuer` and has its signature. */
bool certificate_has_signed(const X509 *issuer, X509 *certificate);

/* True if `certificate` has signed one in `list` that is for another key. */
bool certificate_is_issuer_in(const STACK_OF(X509) * list, const X509 *certificate);

/* Returns "valid", "expiring", "expired" or "not yet valid" (static). */
const char *certificate_status(const X509 *certificate);

#define CERTIFICATE_NAME_SIZE 256

/* Writes a subject or issuer as sanitized text, which may be truncated, and returns `ret`. */
const char *certificate_name_text(const X509_NAME *name, char ret[CERTIFICATE_NAME_SIZE]);

/* Returns the alternative names as sanitized text, which may be empty. The caller frees it. */
char *certificate_alt_names_text(const X509 *certificate);
