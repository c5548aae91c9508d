/* SPDX-License-Identifier: Apache-2.0
 *
 * The options of the console. keymoot links them too, for its help and shell completion.
 */
#pragma once

#include "common/program/command/command.h"

/* For its struct cli_command. */
#define CONSOLE_FLAGS (CLI_TAKES_CLUSTER | CLI_IS_THREADED | CLI_IS_PROGRAM)
#define CONSOLE_SUMMARY "Serve a read-only web page of the cluster's state"

struct console_options {
    const char *address;
    const char *chart_path;
    unsigned timeout_s; /* of each request to the cluster; 0: the commands' default */
};

/* Calls cli_parse, and fills `ret`. */
void console_parse_options(struct console_options *ret);
