/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes a file with keys and certificates, as PEM, DER, PKCS #7, PKCS#12, OpenSSH or JWK. Each
 * key is an *entry*, which has a number from 1 and may have a name. A first pass lists the entries
 * and decodes the certificates, and a second one decodes the chosen entry, so the others may be of
 * any type and under any passphrase. The functions log nothing. No state; any thread.
 */
#pragma once

#include "common/util/secret.h"

#include <jansson.h>
#include <openssl/pkcs12.h>

#define KEY_BUNDLE_DAMAGED "it is damaged or incomplete" KM_REMEDY "use another copy"

/* The purposes that a file can state for its key. */
enum key_stated_purpose {
    KEY_FOR_SIGNING = 1 << 0,
    KEY_FOR_ENCRYPTION = 1 << 1,
    KEY_FOR_DECRYPTION = 1 << 2,
    KEY_FOR_WRAPPING = 1 << 3,
    KEY_FOR_DERIVATION = 1 << 4,
};

struct key_bundle {
    /* The caller sets this group and zeroes the rest. The function returns all bytes of the
     * passphrase's file (borrowed), or NULL and the reason. */
    const struct km_secret *(*get_passphrase)(void *arg, struct km_error *error);
    void *arg;
    const char *entry;        /* the name or number of the wanted key, or NULL */
    const char *label;        /* without `entry`, the name of the wanted one of several; or NULL */
    bool wants_secret;        /* otherwise the only private key among secret ones needs no name */
    bool has_legacy_provider; /* it is loaded */

    EVP_PKEY *pkey; /* NULL for a secret key */
    struct km_secret secret;
    char algorithm[16];            /* that the file states for `secret`, as --algorithm; or "" */
    STACK_OF(X509) * certificates; /* NULL if there are none */
    unsigned purposes;             /* of a JWK, as enum key_stated_purpose; 0: it states none */
    const char *mechanisms;        /* for the cipher of a JWK, as --mechanisms (static); or NULL */
    char skipped[256];             /* names the file's other parts */
    struct km_error error;         /* the cause and remedy of a failure; "it" is the file */
    STACK_OF(OPENSSL_STRING) * names; /* of the entries; "" for one without */
    bool has_one_value;               /* all entries are known to be the same key */

    /* Between the decoders: */
    int chosen;             /* the number of the entry to decode; 0 in the first pass */
    int n_visited;          /* entries, in this pass */
    int n_private;          /* entries that are not known to be secret keys */
    int last_private;       /* the number of the last of those */
    size_t passphrase_form; /* the one that fitted last */
};

/* Decodes the wanted key of a file, and all its certificates. Call key_bundle_fini afterwards, also
 * after a failure. Errors: KM_ERR_NOT_FOUND (the data resembles no key file, so it may be a raw
 * key), KM_ERR_ARG (anything else). */
enum km_err key_bundle_decode(struct key_bundle *bundle, const uint8_t *data,
                              size_t len) KM_CHECKED;

/* Likewise, but decodes only the certificates, of which there may be none. */
enum km_err key_bundle_list(struct key_bundle *bundle, const uint8_t *data, size_t len) KM_CHECKED;

/* Frees the key and the certificates. */
void key_bundle_fini(struct key_bundle *bundle);

/* --- between the decoders; each returns false after setting bundle->error --- */

/* Sets the error to `reason`. */
bool key_bundle_fail(struct key_bundle *bundle, const char *reason);

/* Counts an entry, and returns true if the caller must decode it. `name` may be NULL. */
bool key_bundle_visit(struct key_bundle *bundle, const char *name, bool is_secret);

/* Takes `pkey`. NULL stands for a key that could not be decoded. */
bool key_bundle_add_key(struct key_bundle *bundle, EVP_PKEY *pkey);

/* Likewise, for a certificate. */
bool key_bundle_add_certificate(struct key_bundle *bundle, X509 *certificate);

/* Notes a part of the file that is not decoded. */
void key_bundle_skip(struct key_bundle *bundle, const char *name);

/* True if the data begins with a sequence like those of keys and certificates. */
bool key_bundle_is_der(const uint8_t *data, size_t len);

/* Decodes a private key in DER that is not encrypted. */
bool key_bundle_decode_plain(struct key_bundle *bundle, const uint8_t *data, size_t len);

/* Decodes an EncryptedPrivateKeyInfo (RFC 5958). */
bool key_bundle_decrypt_pkcs8(struct key_bundle *bundle, const X509_SIG *encrypted);

/* Decodes a PEM block in OpenSSL's traditional format, whose `header` names the cipher. */
bool key_bundle_decrypt_pem(struct key_bundle *bundle, char *header, const uint8_t *data,
                            size_t len);

/* Visits the keys of a PKCS#12 file (RFC 7292). */
bool key_bundle_decode_pkcs12(struct key_bundle *bundle, PKCS12 *file);

/* Decodes the content of the PEM block OPENSSH PRIVATE KEY (OpenSSH's PROTOCOL.key). */
bool key_bundle_decode_openssh(struct key_bundle *bundle, const uint8_t *data, size_t len);

/* Visits a JWK, or those of a set (RFC 7517, RFC 7518 6, RFC 8037 2). */
bool key_bundle_decode_jwk(struct key_bundle *bundle, json_t *json);
