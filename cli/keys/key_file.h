/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the files of `keymoot key import` and `keymoot secret put`. The path "-" stands for
 * standard input. The functions log their own errors, and return CLI_OK or the exit status. Main
 * thread only.
 */
#ifndef KM_CLI_KEYS_KEY_FILE_H
#define KM_CLI_KEYS_KEY_FILE_H

#include "cli/core/cli.h"

#include "common/util/secret.h"

#include <openssl/x509.h>

/* Reads 1 byte to 64 KiB into locked memory. The caller frees `ret`, also after a failure. */
enum cli_exit key_file_read(const char *path, struct km_secret *ret);

/* Reads a private key in PEM or DER form. If it is encrypted, the passphrase comes from
 * `passphrase_file` or, if that is NULL, from the terminal. The caller frees `*ret`. */
enum cli_exit key_file_read_private(const char *path, const char *passphrase_file, EVP_PKEY **ret);

/* Reads the first certificate of a PEM or DER file. The caller frees `*ret`. */
enum cli_exit key_file_read_certificate(const char *path, X509 **ret);

#endif
