/* SPDX-License-Identifier: Apache-2.0
 *
 * This server's copies of other servers' audit logs, in data_dir/audit/copies/ID. They have the
 * same segments, compression and retention as its own log. Together they get half of the quota, in
 * equal shares; a copy that exceeds its share loses its own oldest records and no others.
 *
 * All functions may run on any thread, and block on the disk.
 */
#pragma once

#include "common/audit/line.h"
#include "server/audit/audit.h"

#define KM_AUDIT_DIR_MAX 4096

/* Verifies `len` bytes of whole lines and appends them durably to the copy of the log of `server`,
 * which the caller has authenticated. Each line must be of that server and have a valid hash. It
 * must follow the one before it, or else have a higher sequence number than that would, which
 * leaves a gap. Lines that are not beyond the copy's head are skipped; nothing is ever replaced.
 * The lines before an invalid one are kept. Errors: KM_ERR_CORRUPT, KM_ERR_BUSY (no space, or too
 * many copies), KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_audit_copy_append(struct km_audit *audit, uint64_t server, const char *lines,
                                 size_t len, struct km_error *error) KM_CHECKED;

/* Returns the last durable record of the copy of the log of `server`; zeros if there is none. */
struct km_audit_chain km_audit_copy_head(struct km_audit *audit, uint64_t server);

/* Stores the ids of the servers of which there is a copy in `ret`, and returns their number. */
size_t km_audit_copy_list(struct km_audit *audit, uint64_t ret[KM_AUDIT_COPIES_MAX]);

/* Stores the directory with the records of `server` in `ret`, for km_audit_reader_open: this
 * server's own log, or a copy, which may not exist. */
void km_audit_directory(const struct km_audit *audit, uint64_t server, char ret[KM_AUDIT_DIR_MAX]);
