/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes an application's mirror (common/wire/mirror.h). Any thread.
 */
#pragma once

#include <stdbool.h>

/* Brings the mirror of the configuration `config` up to date, and logs a warning if that fails.
 * Does nothing for an administrator, or in a directory that the caller cannot write. `is_check`
 * records that the caller has checked whether a renewal is due. It may wait for a few seconds. */
void mirror_update(const char *config, bool is_check);
