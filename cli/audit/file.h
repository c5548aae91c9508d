/* SPDX-License-Identifier: Apache-2.0
 *
 * Files of lines: exports and checkpoints. The functions log their errors. Main thread only.
 */
#ifndef KM_CLI_AUDIT_FILE_H
#define KM_CLI_AUDIT_FILE_H

#include "cli/core/cli.h"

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

#endif
