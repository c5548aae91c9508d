/* SPDX-License-Identifier: Apache-2.0
 *
 * The copies of the state that backups in progress download.
 */
#pragma once

/* Frees the copies from which no piece has been fetched for `idle_ms`. Any thread; blocks while a
 * copy is being taken. */
void km_backup_expire_copies(unsigned idle_ms);
