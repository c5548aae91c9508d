/* SPDX-License-Identifier: Apache-2.0
 *
 * The rule for --out: a command replaces an existing file only with --force. No state; any thread.
 */
#pragma once

#include "cli/core/cli.h"
#include "common/util/file.h"

/* The row for an option table; `target` is a bool. */
/* clang-format off */
#define OUT_FILE_FORCE_OPTION(target) \
    {"force", KM_OPT_FLAG, target, NULL, .help = "replace that file if it exists"}
/* clang-format on */

/* Checks that the command may write `path`, before it does its work. NULL, for standard output,
 * always passes. Errors, logged: CLI_FAILED. */
enum cli_exit out_file_check(const char *path, bool is_forced);

/* Returns the policy with which to write the file, in case one has appeared since the check. */
enum km_file_policy out_file_policy(bool is_forced);
