/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the records of one log directory in order, from compressed and uncompressed segments. It
 * takes no lock and is safe while a server, in any process, appends, compresses and drops
 * segments. One thread at a time may use a reader; all functions block on the disk.
 *
 * The reader does not verify: it returns what is stored, so that km_audit_line_check finds any
 * damage. In an intact log, sequence numbers are missing in two places only:
 *
 *   - before the first record. A later "audit.drop" record has the args `first`, `last`,
 *     `last_hash` (the `prev` of the first remaining record) and `cause`.
 *   - before an "audit.damage" record, with which a server reports that its log was changed. Its
 *     `prev` is the hash of the last record that the server knew to be true, and it has the args
 *     `last` and `last_hash` of that record, and a `reason`. Sequence numbers are never reused.
 *
 * A copy of another server's log can also lack records that were dropped before they were copied,
 * and it has no "audit.drop" records of its own.
 *
 * The last records of a running server's log may not be durable yet, and are removed again if
 * their write fails. Do not copy or export records beyond km_audit_head.
 */
#pragma once

#include "common/audit/line.h"
#include "common/util/try.h"

/* A line of a log. */
struct km_audit_record {
    const char *line;  /* borrowed until the reader's next call; a NUL follows it */
    size_t len;        /* including the newline; at most KM_AUDIT_LINE_MAX */
    uint64_t sequence; /* 0: the line is damaged and has none */

    /* What km_audit_line_parse would give, if the reader has computed the line's hash anyway.
     * Otherwise NULL. Borrowed like `line`. */
    const struct km_audit_link *link;
    bool is_shortened; /* it is stored without its hashes */
};

struct km_audit_reader;

/* Opens the log in `dir` at the first record whose sequence number is at least `from`. A log
 * without records is not an error. Errors: KM_ERR_NOT_FOUND (no such directory), KM_ERR_IO,
 * KM_ERR_NOMEM. */
enum km_err km_audit_reader_open(const char *dir, uint64_t from, struct km_audit_reader **ret,
                                 struct km_error *error) KM_CHECKED;

/* Returns the next line. Errors: KM_ERR_NOT_FOUND at the end of the log, after which a later call
 * returns the records that were appended meanwhile; KM_ERR_CORRUPT if the rest of a segment is
 * unreadable, after which the next call continues with the next segment; KM_ERR_IO,
 * KM_ERR_NOMEM. */
enum km_err km_audit_reader_next(struct km_audit_reader *reader, struct km_audit_record *ret,
                                 struct km_error *error) KM_CHECKED;

/* Leaves out the rest of the current segment, which must not be the last one. */
void km_audit_reader_skip_segment(struct km_audit_reader *reader);

/* Returns the first record of the current segment, according to its name. */
uint64_t km_audit_reader_segment(const struct km_audit_reader *reader);

/* Returns the first record of the segment after the segment `first`, or 0 if none is known yet. */
uint64_t km_audit_reader_segment_after(const struct km_audit_reader *reader, uint64_t first);

/* Closes and frees a reader. Accepts NULL. */
void km_audit_reader_close(struct km_audit_reader *reader);
KM_DEFINE_CLEANUP(km_audit_reader_closep, struct km_audit_reader, km_audit_reader_close)

/* Returns a sequence number from which to read to get all records since `utc_ms`: the start of a
 * segment, or 0. It reads only a few records, and assumes that the clock was not set back. */
uint64_t km_audit_find_time(const char *dir, uint64_t utc_ms);
