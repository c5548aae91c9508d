/* SPDX-License-Identifier: Apache-2.0
 *
 * Loads and verifies the Raft state in a data directory.
 */
#pragma once

#include "server/disk/disk.h"
#include "server/disk/sql.h"

/* Loads the snapshot and the log, and verifies them against each other, `meta` and `watermark`.
 * Writes nothing. On success, free `*ret` with km_disk_state_free. Errors: KM_ERR_CORRUPT,
 * KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_disk_load(struct km_sql *sql, const struct km_sql_meta *meta,
                         const struct km_watermark *watermark, struct km_disk_state *ret,
                         struct km_error *error) KM_CHECKED;

/* Frees the contents of `state` and zeroes it. */
void km_disk_state_free(struct km_disk_state *state);

/* Frees a snapshot with its data and configuration. Accepts NULL. */
void km_disk_snapshot_free(struct raft_snapshot *snapshot);

/* Allocates a snapshot from its database row, with an unfilled buffer for the data in bufs[0].
 * Always frees row->configuration. Errors: KM_ERR_CORRUPT (invalid configuration), KM_ERR_NOMEM. */
enum km_err km_disk_snapshot_new(const struct km_sql_snapshot *row,
                                 struct raft_snapshot **ret) KM_CHECKED;

/* Returns the size of chunk `n` of a snapshot of `len` bytes. */
size_t km_disk_chunk_len(uint64_t len, uint64_t n);
