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

/* The limits of a packed segment. Each becomes a file, so fewer records are sent as lines. */
#define KM_PACKED_RECORDS_MIN 4096
#define KM_PACKED_BYTES_MAX (1024 * 1024)
#define KM_PACKED_TEXT_MAX (32 * 1024 * 1024) /* bytes of its lines in their full form */

/* Consecutive records as the content of a compressed segment. They are compressed once for all
 * copies, and verified and stored in that form. */
struct km_packed_segment {
    uint64_t server;
    struct km_audit_chain after; /* the record before the first */
    size_t len;
    uint8_t data[KM_PACKED_BYTES_MAX];
};

/* Packs as many of this server's stored records of `server` as fit, from the one that follows
 * `after` up to `to`. ret->len is 0 if they must be sent as lines: they are too few, the log has a
 * gap there or cannot be read, or its quota is small. */
void km_audit_pack(const struct km_audit *audit, uint64_t server, struct km_audit_chain after,
                   uint64_t to, struct km_packed_segment *ret);

/* Verifies `len` bytes of whole lines and appends them durably to the copy of the log of `server`,
 * which the caller has authenticated. Each line must be of that server and have a valid hash. It
 * must follow the one before it, or else have a higher sequence number than that would, which
 * leaves a gap. Lines that are not beyond the copy's head are skipped; nothing is ever replaced.
 * The lines before an invalid one are kept. Errors: KM_ERR_CORRUPT, KM_ERR_BUSY (no space, or too
 * many copies), KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_audit_copy_append(struct km_audit *audit, uint64_t server, const char *lines,
                                 size_t len, struct km_error *error) KM_CHECKED;

/* As km_audit_copy_append, for the data of a packed segment. It must directly follow the copy's
 * head, and is stored whole or not at all. One that begins earlier is skipped. */
enum km_err km_audit_copy_append_packed(struct km_audit *audit, uint64_t server, const void *data,
                                        size_t len, struct km_error *error) KM_CHECKED;

/* Returns the last durable record of the copy of the log of `server`; zeros if there is none. */
struct km_audit_chain km_audit_copy_head(struct km_audit *audit, uint64_t server);

/* Stores the ids of the servers of which there is a copy in `ret`, and returns their number. */
size_t km_audit_copy_list(struct km_audit *audit, uint64_t ret[KM_AUDIT_COPIES_MAX]);

/* Stores the directory with the records of `server` in `ret`, for km_audit_reader_open: this
 * server's own log, or a copy, which may not exist. */
void km_audit_directory(const struct km_audit *audit, uint64_t server, char ret[KM_AUDIT_DIR_MAX]);
