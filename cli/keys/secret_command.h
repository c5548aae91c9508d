/* SPDX-License-Identifier: Apache-2.0
 *
 * What the commands for secrets share. Main thread only.
 */
#ifndef KM_CLI_KEYS_SECRET_COMMAND_H
#define KM_CLI_KEYS_SECRET_COMMAND_H

#include "cli/client/secret.h"

/* Rows for option tables. */
/* clang-format off */
#define SECRET_NAME_OPERAND(target) \
    {NULL, KM_OPT_TEXT, target, "NAME", .help = "name of the secret", .is_required = true}
#define SECRET_VERSION_OPTION(target, text) \
    {"version", KM_OPT_NUMBER, target, "N", .help = text, .min = 1, .max = INT32_MAX}
/* clang-format on */

/* Logs the failure of a function in secret.h, and returns the exit status. `name` may be NULL. */
enum cli_exit secret_log_failure(const char *name, enum km_err err, const struct km_error *error);

#endif
