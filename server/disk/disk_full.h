/* SPDX-License-Identifier: Apache-2.0
 *
 * Handles a full disk by waiting. A write that finds no space blocks until there is some, and
 * the replica does not participate in the cluster meanwhile. The state is global to the process.
 * Any thread.
 */
#pragma once

#include <stdbool.h>
#include <sys/types.h>

/* Makes SQLite's writes wait for space. Call it before opening the database. Without it, as in
 * tests and provisioning, a full disk terminates the process. */
void km_disk_full_enable_waiting(void);

/* Lets waiting and future writes fail, so that the server can shut down. Async-signal-safe. */
void km_disk_full_stop_waiting(void);

/* Like pwrite(2), but waits for space if waiting is enabled. */
ssize_t km_disk_full_pwrite(int fd, const void *data, size_t len, off_t at);

/* Returns true while a write is waiting for space. */
bool km_disk_is_full(void);
