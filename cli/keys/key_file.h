/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the files of `keymoot key import` and `keymoot secret put`. The path "-" stands for
 * standard input. The functions log their own errors, and return CLI_OK or the exit status. Main
 * thread only.
 */
#ifndef KM_CLI_KEYS_KEY_FILE_H
#define KM_CLI_KEYS_KEY_FILE_H

#include "cli/core/cli.h"
#include "cli/keys/key_bundle.h"

/* Reads 1 byte to 64 KiB into locked memory. The caller frees `ret`, also after a failure. */
enum cli_exit key_file_read(const char *path, struct km_secret *ret);

/* Reads a file with one key, and warns of parts that it skips. With `may_be_raw`, a file in no
 * known format is a secret key. A passphrase comes from `passphrase_file` or, if that is NULL, from
 * the terminal. Call key_bundle_fini afterwards, also after a failure. */
enum cli_exit key_file_decode(const char *path, const char *passphrase_file, bool may_be_raw,
                              struct key_bundle *ret);

#endif
