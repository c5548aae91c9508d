/* SPDX-License-Identifier: Apache-2.0
 *
 * Commands that need a server's storage or HSM are implemented in keymoot-admin. keymoot executes
 * it, so its messages and exit status become those of the command.
 */
#pragma once

#include "common/program/process.h"
#include "common/program/status.h"
#include "common/wire/tls_key.h"
#include "common/seal/storage_key.h"

/* For a variable that starts as KM_SERVICE_CONFIG, so that a command works as messages print it. */
/* clang-format off */
#define CLI_DEFAULT_SERVER_CONFIG_OPTION(target) \
    {"server-config", KM_OPT_TEXT, target, "FILE", \
     .help = "this server's server.conf (default: " KM_SERVICE_CONFIG ")"}
/* clang-format on */

/* Executes keymoot-admin with this command's words and arguments. Returns only after logging a
 * failure. */
enum cli_exit cli_exec_admin(void);

/* Runs keymoot-admin as a step of this command, with its output on standard error. Logs a failure.
 */
enum cli_exit cli_run_admin(const char *const *arguments);

/* Lets this process use key files that are encrypted under the HSM of the server.conf
 * `config`. If that is NULL, it is the one above the directory of `key_path`, as `cluster create`
 * writes them, or else that of an earlier call or the installed one. */
void cli_prepare_key_file(const char *key_path, const char *config);

/* Decrypts a TLS key's file, with the server.conf that cli_prepare_key_file finds for it. */
km_tls_key_filter cli_unseal_tls_key;
