/* SPDX-License-Identifier: Apache-2.0
 *
 * The `keymoot hsm` commands that run on a server's machine. They need its configuration and the
 * HSM's library. The server may be running at the same time.
 */
#pragma once

#include "common/config/offline.h"

/* Runs the command, interacting on stdin and stdout. An error is printed as one line on stderr.
 * Returns the exit code. */
int km_ceremony_run(const struct km_offline_options *options);
