/* SPDX-License-Identifier: Apache-2.0
 *
 * The file "claims", which stores the last known watermark of each other server (struct
 * km_peer_watermark). docs/formats/storage.md describes the format.
 *
 * Thread: the storage thread.
 */
#pragma once

#include "server/disk/disk.h"

#define KM_PEER_WATERMARKS_FILE "claims"

/* Reads the newest valid slot into `ret`, which holds KM_PEER_WATERMARKS_MAX elements, and
 * returns its sequence number. A missing file counts as empty. Errors: KM_ERR_CORRUPT if the
 * file exists but has no valid slot. */
enum km_err km_peer_watermarks_read(int dir_fd, struct km_peer_watermark *ret, size_t *ret_n,
                                    uint64_t *ret_sequence) KM_CHECKED;

/* Writes and syncs the slot that `sequence` selects. Errors: KM_ERR_IO, with errno set. */
enum km_err km_peer_watermarks_write(int dir_fd, uint64_t sequence,
                                     const struct km_peer_watermark *peer_watermarks,
                                     size_t n) KM_CHECKED;
