/* SPDX-License-Identifier: Apache-2.0
 *
 * What the commands for secrets share. Main thread only.
 */
#ifndef KM_CLI_KEYS_SECRET_COMMAND_H
#define KM_CLI_KEYS_SECRET_COMMAND_H

#include "cli/client/key.h"
#include "libclient/secret.h"

/* A row for option tables. */
/* clang-format off */
#define SECRET_NAME_OPERAND(target) \
    {NULL, KM_OPT_TEXT, target, "NAME", .help = "name of the secret", .is_required = true}
/* clang-format on */

/* Logs the failure of a function in secret.h, and returns the exit status. `name` may be NULL. */
enum cli_exit secret_log_failure(const char *name, enum km_err err, const struct km_error *error);

/* Copies `field` of the secret `name` to `ret`: a string as it is, and anything else as JSON. A NUL
 * follows, which `len` does not count. The caller frees `ret`. Logs errors. */
bool secret_copy_field(const char *name, const struct secret_value *value, const char *field,
                       struct km_secret *ret);

#endif
