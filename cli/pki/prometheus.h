/* SPDX-License-Identifier: Apache-2.0
 *
 * The files from which Prometheus learns the servers' monitoring ports and their certificates. They
 * are in the directory of the command's configuration. Main thread.
 */
#pragma once

#include "cli/core/cli.h"

#define PROMETHEUS_DIR "/etc/prometheus/keymoot"

/* True if prometheus_update has written the files before. */
bool prometheus_is_set_up(void);

/* Writes servers/NAME.json and servers/NAME.crt for each member, and metrics.crt with all those
 * certificates. A member that does not answer keeps its files. Logs errors. */
enum cli_exit prometheus_update(void);
