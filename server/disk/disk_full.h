/* SPDX-License-Identifier: Apache-2.0
 *
 * A full disk is waited out: whoever writes raft.db stands still until there is space, and the
 * replica takes part in nothing meanwhile, as if its process were stopped. One for the process,
 * like the disk. Any thread.
 */
#ifndef KM_RAFT_DISK_FULL_H
#define KM_RAFT_DISK_FULL_H

#include <stdbool.h>
#include <sys/types.h>

/* From now on writes of SQLite wait for space. Without this (tests, provisioning) a full disk ends
 * the process by name. Before the database is opened. */
void km_disk_full_enable_waiting(void);
/* No more: the server is to stop, and what cannot be written now is left. */
void km_disk_full_stop_waiting(void);
/* pwrite(2), which waits likewise. */
ssize_t km_disk_full_pwrite(int fd, const void *data, size_t len, off_t at);
/* True while a write waits. */
bool km_disk_is_full(void);

#endif
