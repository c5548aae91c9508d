/* SPDX-License-Identifier: Apache-2.0
 *
 * How keymoot, keymoot-agent and keymoot-console start. The functions log their errors. Main
 * thread.
 */
#pragma once

#include "cli/core/cli.h"

/* Prepares the standard streams, the log and OpenSSL. Call it first. */
enum cli_exit cli_start(void);

/* Runs `command`. The `n` words begin with its name, and are followed by NULL. */
enum cli_exit cli_run_command(const struct cli_command *command, int n, char **words);

/* As cli_run_command, after giving OpenSSL locked memory for private keys. */
enum cli_exit cli_run_with_secure_heap(const struct cli_command *command, int n, char **words);

/* The main function of the program for the PROGRAM row of `group` in commands.def. `run` takes the
 * place of the row's function. */
_Noreturn void cli_program_main(const char *group, enum cli_exit (*run)(void), int argc,
                                char **argv);
