/* SPDX-License-Identifier: Apache-2.0
 *
 * What the commands for the audit log share, apart from reading it from the cluster. Main thread
 * only.
 */
#pragma once

#include "cli/audit/stream.h"
#include "cli/client/cluster.h"
#include "cli/core/cli.h"

/* --- cursor.c: the last record of each log that a command has seen, from which it continues --- */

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

/* --- file.c: files of lines, which are exports and checkpoints. These log their errors. --- */

/* Opens or creates `path` for reading and appending, locks it, and removes an incomplete last line.
 * Refuses a file that does not begin with `start`. The caller closes the result; NULL: failure. */
FILE *audit_file_open(const char *path, const char *start);

/* Flushes `file` and, unless `path` is NULL for standard output, makes it durable. */
bool audit_file_sync(FILE *file, const char *path);

/* Receives a line with its newline, if it has one, and its number in the file `path`. A line of
 * more than KM_AUDIT_LINE_MAX bytes is truncated. Returns false to stop reading with a failure. */
typedef bool audit_line_fn(void *arg, const char *line, size_t len, const char *path,
                           uint64_t number);

/* Passes the remaining lines of `file` to `receive`. Returns false after a failure. */
bool audit_file_read(FILE *file, const char *path, audit_line_fn *receive, void *arg);

/* As audit_file_read, for a file, for standard input ("-"), or for the files of a directory whose
 * names end in .jsonl, in the order of their names. */
bool audit_path_read(const char *path, audit_line_fn *receive, void *arg);

/* --- selection.c: by operation and role, which a kmw.AuditFilter does not cover --- */

/* The lists are separated by commas. NULL selects everything. */
struct audit_selection {
    const char *operations; /* names such as key.rotate, or the part before or after their dot */
    const char *roles;
    bool wants_changes;
};

/* Logs an error and returns false if an operation or a role does not exist. */
bool audit_selection_check(const struct audit_selection *selection);

/* As audit_merge_next, but skips the records that are not selected. */
const struct audit_record *audit_selection_next(const struct audit_selection *selection,
                                                struct audit_merge *merge);

/* True if `list`, which is like audit_selection.operations, covers the operation of `record`. */
bool audit_has_operation(const json_t *record, const char *list);

/* --- signature.c: detached CMS (RFC 5652) in DER, beside a report. These log their errors. --- */

/* How a report begins; it takes the signer's URI. */
#define AUDIT_REPORT_START "keymoot audit report\n\nSigned by:  %s\n"

/* Signs `text` with the certificate and key of `tls`, and creates `path` and its signature file.
 * Returns false after a failure; `path` has then not been created. */
bool audit_report_write(const char *path, const char *text, const struct km_tls *tls);

/* Verifies that an auditor or officer with a certificate from `trusted`, which may have expired
 * since, signed the report `path`. Prints the result. `cluster` is the expected one, or empty. */
enum cli_exit audit_report_verify(const char *path, X509_STORE *trusted, const char *cluster);

/* --- summary.c: counts by identity, certificate, address, token, key and operation --- */

/* Prints a summary of the records that match both conditions. With `shows_others`, a second
 * table shows what else the same identities did in the same period. */
void audit_summarize(struct audit_cluster *cluster, Kmw__AuditFilter *filter,
                     const struct audit_selection *selection, bool shows_others);

/* Adds a copy of `value` to a filter's list of identities or keys, which has room for
 * KM_AUDIT_FILTER_VALUES_MAX, unless it is there. Returns false if the list is full. */
bool audit_values_add(char **values, size_t *n, const char *value);

/* --- verify.c --- */

/* Verifies an export as `keymoot audit verify --export` does, and prints the result. `ca`
 * is the file of the signers' CA. */
enum cli_exit audit_verify_export(const char *export, const char *checkpoints, const char *ca);

/* --- text.c: records and times as people read and write them --- */

/* Prints a record as one line: as it is, or as sanitized text. */
void audit_print(const struct audit_record *record, bool is_json);

/* Parses the value of the option --`name`: a date, a time or an age. NULL leaves `*ret_ms`
 * unchanged. Logs the error and returns false if it is invalid. */
bool audit_parse_time(const char *name, const char *text, uint64_t *ret_ms);

/* As audit_parse_time for --since and --until. A period that is empty is an error too. */
bool audit_parse_period(const char *since, const char *until, uint64_t *ret_since_ms,
                        uint64_t *ret_until_ms);
