/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and replaces PEM files with certificates. Any thread.
 */
#pragma once

#include "common/util/file.h"
#include "common/util/openssl_cleanup.h"

#include <protobuf-c/protobuf-c.h>

#define PKI_SEALED_BLOCK "KEYMOOT SEALED KEY" /* see cli/pki/admin_key.c */
#define PKI_BEGIN(name) "-----BEGIN " name "-----"

/* A file that is read and then replaced, with its content, which may include a private key. */
struct pki_file {
    struct km_file_edit edit;
    uint8_t *data; /* NULL if the file could not be read; ends with a zero byte */
    size_t len;
};

/* Fills the zeroed `ret` with km_file_edit_begin, and has its errors. Call pki_file_close
 * afterwards, also after a failure. */
enum km_err pki_file_open(struct pki_file *ret, const char *path,
                          struct km_error *error) KM_CHECKED;

/* Replaces the content of an open file, which keeps its owner and mode. After KM_ERR_NOT_FOUND from
 * pki_file_open, creates it with `mode`. Errors: KM_ERR_EXISTS, KM_ERR_IO. */
enum km_err pki_file_write(const struct pki_file *file, mode_t mode, ProtobufCBinaryData content,
                           struct km_error *error) KM_CHECKED;

/* Closes the file, and wipes and frees its content. A zeroed struct is fine. */
void pki_file_close(struct pki_file *file);

/* True if the file `path` is readable, and holds a key that only a passphrase decrypts. */
bool pki_key_needs_passphrase(const char *path);

/* Returns the first certificate in `len` bytes of PEM text, or NULL. Free it with X509_free. */
X509 *pki_parse_cert(const void *text, size_t len);

/* Returns the certificates in the PEM text `pem`, which may be NULL, up to the first damaged one.
 * Exits the process if memory runs out. Free the list with pki_certs_freep. */
STACK_OF(X509) * pki_parse_certs(BIO *pem);

/* For KM_CLEANUP: frees a list, which may be NULL, and its certificates. */
void pki_certs_freep(STACK_OF(X509) * *certs);

/* Like pki_parse_certs, for a file. Errors: KM_ERR_IO, KM_ERR_CRYPTO (there is none). */
enum km_err pki_read_certs(const char *path, STACK_OF(X509) * *ret,
                           struct km_error *error) KM_CHECKED;
