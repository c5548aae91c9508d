/* SPDX-License-Identifier: Apache-2.0
 *
 * One directory of segments that is being written: a server's own audit log, or a copy. Private to
 * server/audit. One thread at a time may append, while one other thread maintains the log. All
 * functions block on the disk.
 */
#pragma once

#include "common/audit/segment.h"

#include <pthread.h>
#include <stdatomic.h>

#define KM_SEGMENT_BYTES_MIN (64u * 1024)
#define KM_SEGMENT_BYTES_MAX (16u * 1024 * 1024)
#define KM_DAY_MS (UINT64_C(24) * 3600 * 1000)

/* A segment, as it was when this process last changed it. */
struct km_segment {
    uint64_t first;
    bool is_compressed;
    bool is_verified; /* this process wrote all its lines, and no other has touched it */
    uint64_t bytes;
    uint64_t modified_ms; /* UTC */
    uint64_t stamp;       /* km_file_stamp */
};

struct km_audit_log {
    char dir[PATH_MAX];
    atomic_ullong bytes;         /* of all segments */
    atomic_ullong segment_bytes; /* the size at which a segment is closed */
    atomic_ullong limit_bytes;   /* what the quota and the disk allow this log */
    atomic_bool is_touched;      /* another process changed a file, and perhaps its content */

    pthread_mutex_t lock; /* protects the next three */
    struct km_segment *segments;
    size_t n_segments;
    int fd; /* the last segment; -1: it is closed */

    /* Used only by the maintenance: */
    uint64_t share;              /* of the quota */
    uint64_t bytes_at_reduction; /* `bytes` when the share last became smaller */
};

/* The end of a log that has just been opened. */
struct km_audit_log_end {
    struct km_audit_link last; /* the last valid record; zeros if there is none */
    uint64_t torn_bytes;       /* of an interrupted write, which were moved to FILE.torn */
    struct km_error damage;    /* why the last segment cannot be continued, or empty */
};

/* Opens the log in `dir`, creating the directory if necessary, and verifies its last segment. With
 * `is_copy`, a damaged end is moved aside like a torn one, so that it can be copied again. Errors:
 * KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_audit_log_open(const char *dir, bool is_copy, struct km_audit_log **ret,
                              struct km_audit_log_end *ret_end, struct km_error *error) KM_CHECKED;

/* Closes and frees a log. Accepts NULL. */
void km_audit_log_close(struct km_audit_log *log);

/* Durably appends whole, valid lines. Returns false with errno set, and then has appended nothing.
 */
bool km_audit_log_append(struct km_audit_log *log, const char *lines, size_t len);

/* Durably appends a compressed segment that begins with the record `first`. Errors: KM_ERR_EXISTS,
 * KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_audit_log_append_packed(struct km_audit_log *log, uint64_t first, const void *data,
                                       size_t len, struct km_error *error) KM_CHECKED;

/* Makes the next append begin a new segment. */
void km_audit_log_close_segment(struct km_audit_log *log);

/* Returns false, with the reason, if another process has deleted, replaced, cut or extended the
 * open segment. It is then closed, and the content of a deleted or replaced file is saved. */
bool km_audit_log_check_open(struct km_audit_log *log, struct km_error *error);

/* Returns false, with the reason, if another process has deleted a closed segment. Each deletion is
 * reported once. */
bool km_audit_log_check_closed(struct km_audit_log *log, struct km_error *error);

/* Copies the segment at `index`, counted from the oldest. Returns false if there is none. */
bool km_audit_log_segment(struct km_audit_log *log, size_t index, struct km_segment *ret);

/* Closes a segment of an earlier day, and compresses the oldest closed segment that is not
 * compressed. Errors: KM_ERR_NOT_FOUND if there is none; KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_audit_log_compress(struct km_audit_log *log, struct km_error *error) KM_CHECKED;

/* Deletes the `n` oldest segments. */
void km_audit_log_drop(struct km_audit_log *log, size_t n);
