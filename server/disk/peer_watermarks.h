/* SPDX-License-Identifier: Apache-2.0
 *
 * The file `claims`: what this server remembers of the others' disks (disk.h, struct
 * km_peer_watermark). Layout in PROTOCOL.md, "Disk".
 *
 * Thread: the storage thread.
 */
#ifndef KM_DISK_PEER_WATERMARKS_H
#define KM_DISK_PEER_WATERMARKS_H

#include "server/disk/disk.h"

#define KM_PEER_WATERMARKS_FILE "claims"

/* Reads the newest readable slot; none is no claims. `ret` has room for KM_PEER_WATERMARKS_MAX.
 * `*ret_sequence` is the slot's. Errors: KM_ERR_CORRUPT when there is a file and no slot of it can
 * be read. */
enum km_err km_peer_watermarks_read(int dir_fd, struct km_peer_watermark *ret, size_t *ret_n,
                                    uint64_t *ret_sequence) KM_CHECKED;
/* Writes the slot of `sequence` and syncs it. Errors: KM_ERR_IO, errno says why. */
enum km_err km_peer_watermarks_write(int dir_fd, uint64_t sequence,
                                     const struct km_peer_watermark *peer_watermarks,
                                     size_t n) KM_CHECKED;

#endif
