/* SPDX-License-Identifier: Apache-2.0
 *
 * What `keymoot secret list` shares with `keymoot key list`. Main thread.
 */
#ifndef KM_CLI_KEYS_KEY_LIST_H
#define KM_CLI_KEYS_KEY_LIST_H

#include "cli/core/cli.h"

/* clang-format off */
#define KEY_LIST_JSON_LINES_OPTION(target) \
    {"json-lines", KM_OPT_FLAG, target, NULL, \
     .help = "print a line of JSON for each row as it arrives, unsorted"}
/* clang-format on */

/* Prints the secrets whose names begin with `prefix` as `keymoot key list` prints keys. */
enum cli_exit key_list_print_secrets(const char *prefix, bool is_json_lines);

#endif
