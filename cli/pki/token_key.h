/* SPDX-License-Identifier: Apache-2.0
 *
 * Private keys in PKCS#11 tokens, which OpenSSL reaches through pkcs11-provider. The functions exit
 * the process if memory runs out. One thread at a time.
 */
#pragma once

#include "common/util/secret.h"

#include <openssl/bio.h>

#define TOKEN_KEY_SCHEME "pkcs11:"
#define TOKEN_KEY_PEM_TYPE "PKCS#11 PROVIDER URI"

/* Returns a memory BIO with the provider's PEM form of `uri`. Free it with BIO_free. */
BIO *token_key_pem(const char *uri);

/* True if `content`, of a key file, is the URI of a key (RFC 7512). */
bool token_key_is_uri(const struct km_secret *content);

/* True unless that URI names the source of its PIN. */
bool token_key_needs_pin(const struct km_secret *content);

/* Replaces that URI with PEM text that OpenSSL can decode, and tries it once. `pin` may be empty,
 * and `path` is only for messages. Errors: KM_ERR_CONF (no provider), KM_ERR_DENIED. */
enum km_err token_key_open(const char *path, const struct km_secret *pin, struct km_secret *content,
                           struct km_error *error) KM_CHECKED;
