/* SPDX-License-Identifier: Apache-2.0
 *
 * How keymoot, keymoot-agent and keymoot-console start. The functions log their errors. Main
 * thread.
 */
#pragma once

#include "common/program/command/command.h"

/* Prepares the standard streams, the log and OpenSSL. Call it first. */
enum cli_exit cli_start(void);

/* Runs `command`. The `n` words begin with its name, and are followed by NULL. */
enum cli_exit cli_run_command(const struct cli_command *command, int n, char **words);

/* As cli_run_command, after giving OpenSSL locked memory for private keys. */
enum cli_exit cli_run_with_secure_heap(const struct cli_command *command, int n, char **words);

/* The main function of a program that has only `command`. */
_Noreturn void cli_program_main(const struct cli_command *command, int argc, char **argv);
