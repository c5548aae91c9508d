/* SPDX-License-Identifier: Apache-2.0
 *
 * The last record of each log that a command has seen, from which it continues. Main thread only.
 */
#ifndef KM_CLI_AUDIT_CURSOR_H
#define KM_CLI_AUDIT_CURSOR_H

#include "cli/audit/stream.h"

/* Starts zeroed. */
struct audit_cursor {
    struct km_audit_link *positions; /* `previous` is unused */
    size_t n;

    /* The export file, at the time when it ended with these records: */
    uint64_t inode;
    uint64_t bytes;
};

/* Returns the position in `log`, which is added with sequence number 0 if it is new. It is borrowed
 * until the next call. */
struct km_audit_link *audit_cursor_position(struct audit_cursor *cursor, uint64_t log);

/* Makes a stream that has not been read yet continue after its position. If a restore has begun the
 * log again, resets the position instead. */
void audit_cursor_resume(struct audit_cursor *cursor, struct audit_stream *stream);

/* Reads the file `path` into an empty cursor. Errors: KM_ERR_NOT_FOUND, KM_ERR_CORRUPT, KM_ERR_IO.
 */
enum km_err audit_cursor_read(struct audit_cursor *cursor, const char *path,
                              struct km_error *error) KM_CHECKED;

/* Replaces the file `path`, atomically and durably. Errors: KM_ERR_IO. */
enum km_err audit_cursor_write(const struct audit_cursor *cursor, const char *path,
                               struct km_error *error) KM_CHECKED;

/* Frees the positions. */
void audit_cursor_fini(struct audit_cursor *cursor);

#endif
