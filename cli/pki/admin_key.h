/* SPDX-License-Identifier: Apache-2.0
 *
 * The files of the keys that control a cluster: those of a CA, an officer and an operator. They are
 * never plain on the disk of a server whose hardware protects the master key. Passphrases come from
 * the source (pin.h) in $KEYMOOT_PASSPHRASE_FILE, or from the terminal. Main thread, except for the
 * filter.
 */
#pragma once

#include "common/util/secret.h"
#include "common/wire/tls_key.h"

#include <openssl/x509.h>

struct km_server_conf;

/* Decrypts a key that has a passphrase, or that is encrypted under this machine's hardware. For a
 * file with a PKCS#11 URI (token_key.h), the passphrase is the token's PIN. */
km_tls_key_filter admin_key_filter;

/* From now on, a key with a passphrase is an error unless the environment supplies that. */
void admin_key_forbid_prompts(void);

enum admin_key_kind {
    ADMIN_KEY_NONE,    /* the key does not control the cluster */
    ADMIN_KEY_AUDITOR, /* it is protected only in a server's admin/ */
    ADMIN_KEY_OPERATOR,
    ADMIN_KEY_CA_OR_OFFICER,
};

/* Return the kind of a role's keys, or of the key of `cert`. */
enum admin_key_kind admin_key_kind_of_role(enum km_role role);
enum admin_key_kind admin_key_kind_of(X509 *cert);

/* For a server that is not set up yet in `directory`: obtains the passphrase for new keys, which
 * they all get from now on. Errors: KM_ERR_CONF, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err admin_key_require_passphrase(const char *directory, struct km_error *error) KM_CHECKED;

/* Gives every new key a passphrase from now on, except where a server's timers need it. */
void admin_key_prefer_passphrase(void);

/* Names the CA of the new keys. If its key has a passphrase, an officer's gets one. The directory
 * also leads to a server that was set up with --dir. */
void admin_key_set_issuer(const char *ca_dir);

/* Returns the content of the file `path` for `key`, encrypted if its `kind` and the file's place
 * require that. The caller frees `ret`, also after a failure. Errors: as above, KM_ERR_CRYPTO. */
enum km_err admin_key_encode(const char *path, EVP_PKEY *key, enum admin_key_kind kind,
                             struct km_secret *ret, struct km_error *error) KM_CHECKED;

/* Makes the keys below the directory admin/ beside the server.conf `conf` match the protection of
 * its master key, and prints what it changes. Without protection, an operator's key that depends on
 * hardware becomes plain, and the others stay. The call can be repeated. Errors: as above, and
 * those of km_tls_key_read. */
enum km_err admin_keys_protect(const struct km_server_conf *conf,
                               struct km_error *error) KM_CHECKED;
