/* SPDX-License-Identifier: Apache-2.0
 *
 * `keymoot key import` for a SoftHSMv2 token. Main thread only.
 */
#ifndef KM_CLI_KEYS_KEY_IMPORT_TOKEN_H
#define KM_CLI_KEYS_KEY_IMPORT_TOKEN_H

#include "cli/client/login.h"

/* Imports the objects of the token in `directory`, and prints a row for each. `pin_file` is as for
 * softhsm_token_open. Logs errors. Returns CLI_OK if none was left out, or else the exit status. */
enum cli_exit key_import_token(struct login *login, const char *directory, const char *pin_file,
                               bool is_dry_run);

#endif
