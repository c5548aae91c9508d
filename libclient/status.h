/* SPDX-License-Identifier: Apache-2.0
 *
 * The outcome of a request or a command. A program that ends with one makes it its exit status.
 */
#pragma once

#include <stdbool.h>

/* The exit statuses; docs/reference/cli.md describes them. */
enum cli_exit {
    CLI_PROCEED = -1, /* not an exit status: the command may proceed */
    CLI_OK = 0,
    CLI_FAILED = 1,
    CLI_USAGE = 2,
    CLI_UNREACHABLE = 3,
    CLI_REFUSED = 4, /* for a reason that has no status below; see cli_is_refusal */
    CLI_CONF = 5,
    CLI_NONCOMPLIANT = 6,
    CLI_WARNINGS_FOUND = 7,
    CLI_ERRORS_FOUND = 8,
    CLI_NOT_FOUND = 9,
    CLI_CONFLICT = 10,
    CLI_DENIED = 11,
    CLI_WRONG_PIN = 12,
    CLI_PENDING = 13,
};

/* True if `code` means that a request was refused, for whatever reason. */
static inline bool cli_is_refusal(enum cli_exit code)
{
    return code == CLI_REFUSED || (code >= CLI_NOT_FOUND && code <= CLI_PENDING);
}

/* The reason for a failure of km_secret_new. */
#define CLI_NO_LOCKED_MEMORY "cannot allocate locked memory; raise `ulimit -l`"
