/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the small file or pipe that a command takes as its input. The path "-" stands for standard
 * input. Main thread only.
 */
#pragma once

#include "cli/core/cli.h"

#include "common/util/secret.h"

/* Returns `path` as messages name it (borrowed). */
const char *cli_input_name(const char *path);

/* Reads 1 to `len_max` bytes, a multiple of 1024, into `ret`, which the caller frees also after a
 * failure. Any input counts as a secret, because it may be one by mistake. Logs errors. Returns
 * CLI_OK, CLI_USAGE or CLI_FAILED. */
enum cli_exit cli_input_read(const char *path, size_t len_max, struct km_secret *ret);
