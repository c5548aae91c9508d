/* SPDX-License-Identifier: Apache-2.0
 *
 * Obtains the new PIN of a token from a file or the terminal. Main thread only.
 */
#ifndef KM_CLI_CORE_PIN_H
#define KM_CLI_CORE_PIN_H

#include "cli/core/cli.h"

#include "common/util/secret.h"

/* OpenSSL's pkcs11-provider 1.0 reads only this many bytes of a PIN file. */
#define PIN_PORTABLE_LEN_MAX 31

/* clang-format off */
#define PIN_GENERATE_OPTION(target) \
    {"generate", KM_OPT_FLAG, target, NULL, \
     .help = "if a PIN file does not exist, create it with a random PIN and mode 0600"}
/* clang-format on */

/* Reads a new PIN from the file `path`, or asks for it twice on the terminal if `path` is NULL.
 * With `generates`, a missing file is first created with a random PIN. An existing file is never
 * changed, so an interrupted command can be repeated. `name`, such as "user PIN", is for messages.
 * The caller frees `ret`, also after a failure. Logs errors. Returns CLI_OK or the exit status. */
enum cli_exit pin_obtain(const char *name, const char *path, bool generates, struct km_secret *ret);

/* True if the file or directory `path` belongs to the caller, and is writable by no group but the
 * caller's and by no other user. A symbolic link must belong to the caller or to root. */
bool cli_is_own_file(const char *path);

#endif
