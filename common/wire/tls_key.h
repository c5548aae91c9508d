/* SPDX-License-Identifier: Apache-2.0
 *
 * The file with the private key of a TLS endpoint. On a server it can be encrypted under the HSM or
 * TPM, which this directory cannot reach, so the program supplies the decryption. Any thread.
 */
#pragma once

#include "common/util/identity.h"
#include "common/util/secret.h"

/* Replaces `content`, which was read from `path`, with its plaintext if it is encrypted. Errors:
 * KM_ERR_BUSY if a later attempt can succeed, or any other. */
typedef enum km_err km_tls_key_filter(const char *path, struct km_secret *content,
                                      struct km_error *error);

/* Passes every key file through `filter`. Call it before the process has threads. */
void km_tls_key_set_filter(km_tls_key_filter *filter);

/* Decodes the PEM text `content`; `path` is only for messages. The caller frees `*ret` with
 * EVP_PKEY_free. If `ret` is NULL, the key is only checked. Errors: KM_ERR_TLS. */
enum km_err km_tls_key_decode(const char *path, const struct km_secret *content, EVP_PKEY **ret,
                              struct km_error *error) KM_CHECKED;

/* Reads, filters and decodes the key of a `role`, with `ret` as in km_tls_key_decode. A file that
 * is open to every user is refused for a server, and otherwise causes a warning. Errors: KM_ERR_IO,
 * KM_ERR_NOMEM, KM_ERR_TLS, and those of the filter. */
enum km_err km_tls_key_read(const char *path, enum km_role role, EVP_PKEY **ret,
                            struct km_error *error) KM_CHECKED;
