/* SPDX-License-Identifier: Apache-2.0
 *
 * The exit statuses of keymoot, the agent and the console. Any thread.
 */
#pragma once

#include "common/util/error.h"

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

/* Returns the exit status for a result of libclient; see libclient/call.h. */
static inline enum cli_exit cli_status_of(enum km_err err)
{
    switch (err) {
    case KM_OK:
        return CLI_OK;
    case KM_ERR_USAGE:
        return CLI_USAGE;
    case KM_ERR_NET:
        return CLI_UNREACHABLE;
    case KM_ERR_ARG:
    case KM_ERR_PROHIBITED:
    case KM_ERR_REFUSED:
        return CLI_REFUSED;
    case KM_ERR_CONF:
        return CLI_CONF;
    case KM_ERR_NOT_FOUND:
    case KM_ERR_NO_TOKEN:
        return CLI_NOT_FOUND;
    case KM_ERR_EXISTS:
    case KM_ERR_NAME_TAKEN:
        return CLI_CONFLICT;
    case KM_ERR_DENIED:
    case KM_ERR_ALGORITHM:
    case KM_ERR_NO_ACCESS:
        return CLI_DENIED;
    case KM_ERR_WRONG_PIN:
        return CLI_WRONG_PIN;
    case KM_ERR_PENDING:
        return CLI_PENDING;
    default:
        return CLI_FAILED;
    }
}

/* Sets the reason in `error` as km_error_set does, and evaluates to the status `code`. */
#define CALL_FAILURE(code, error, ...) (km_error_set(error, __VA_ARGS__), (code))
