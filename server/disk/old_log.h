/* SPDX-License-Identifier: Apache-2.0
 *
 * Removal of the log that `keymoot recover` replaced. It would keep keys that are destroyed later.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>

#define KM_OLD_LOG_NAME "raft.before-recover" /* in the data directory */

/* Records in the directory `new_log` that it holds everything that the closed log in `old_log`
 * holds. Errors, with `error`: those of km_file_read and km_file_write. */
enum km_err km_old_log_supersede(const char *old_log, const char *new_log,
                                 struct km_error *error) KM_CHECKED;

/* True if the current log in `data_dir` has such a record for the old log that is there now. */
bool km_old_log_is_superseded(const char *data_dir);

/* Removes a superseded old log, and warns about any other. Call it once the server has served from
 * the current log. Logs its errors; the next call completes an interrupted removal. Blocks; any
 * thread. */
void km_old_log_remove(const char *data_dir);
