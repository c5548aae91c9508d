/* SPDX-License-Identifier: Apache-2.0
 *
 * `keymoot cluster init`, which creates a server's data directory.
 */
#pragma once

#include "common/config/offline.h"

/* Runs the command, and logs its errors. Returns the exit status, which is EX_CONFIG for a mistake
 * in server.conf. */
int km_init_run(const struct km_offline_options *options);
