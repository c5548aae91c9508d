/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of commands, and the help and completion that come from it. Main thread.
 */
#pragma once

#include "cli/core/cli.h"
#include "common/program/start/start.h"

/* The rows of commands.def, followed by {0}. */
extern const struct cli_command cli_commands[];

/* True if there are commands of the form `keymoot GROUP NAME`. */
bool cli_has_subcommands(const char *group);

/* Returns the command that the `n` words begin with, or NULL. */
const struct cli_command *cli_find_command(int n, char **words);

/* Prints the commands of `group`, or the overview of all groups if that is NULL. */
void cli_print_commands(FILE *out, const char *group);

/* Logs that the `n` words, at least one, name no command, and suggests one. Returns CLI_USAGE. */
enum cli_exit cli_fail_unknown(int n, char **words);

/* Prints the completions of the last of `n` words, at least one, each on a line. Changes `words`.
 */
enum cli_exit cli_complete(int n, char **words);
