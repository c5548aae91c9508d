/* SPDX-License-Identifier: Apache-2.0
 *
 * Reports a finished backup to the servers. Main thread.
 */
#pragma once

#include "cli/client/cluster.h"

/* Reports the backup in the file `path`, and prints whether it counts, or what it lacks.
 * `is_key_copy_shown` is as in BackupDone. Logs errors. */
enum cli_exit backup_report(const char *path, const Kmw__BackupHeader *header,
                            bool is_key_copy_shown);
