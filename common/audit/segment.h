/* SPDX-License-Identifier: Apache-2.0
 *
 * The files of an audit log. A segment is named after the sequence number of its first record, and
 * is either FIRST.jsonl or, once compressed, FIRST.jsonl.zst. Private to server/audit. Any thread;
 * all functions block on the disk.
 */
#pragma once

#include "common/audit/reader.h"

#include <limits.h>
#include <sys/types.h>

/* No change of the settings makes a server delete younger records. */
#define KM_AUDIT_FRESH_MS (UINT64_C(7) * 24 * 3600 * 1000)

/* In a compressed segment, records whose numbers are multiples of this keep their hashes. That
 * locates a later change of the file, and lets a reader begin there. */
#define KM_SEGMENT_FULL_LINE_PERIOD 256

#define KM_SEGMENT_PLAIN ".jsonl"
#define KM_SEGMENT_COMPRESSED ".jsonl.zst"

/* Stores the path of a segment's file with this suffix in `ret`, and returns `ret`. */
char *km_segment_path(const char *dir, uint64_t first, const char *suffix, char ret[PATH_MAX]);

/* Lists the segments in `dir` by their first records, in order. The caller frees the array. Errors:
 * KM_ERR_NOT_FOUND, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_segment_list(const char *dir, uint64_t **ret, size_t *ret_n,
                            struct km_error *error) KM_CHECKED;

/* Reads the lines of one segment in their full form. */
struct km_segment_reader;

/* Opens a segment for reading from the record `from` on. The caller must skip any earlier lines,
 * which may lack their hashes. Errors: KM_ERR_NOT_FOUND, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_segment_open(const char *dir, uint64_t first, uint64_t from,
                            struct km_segment_reader **ret, struct km_error *error) KM_CHECKED;

/* Opens the content of a compressed segment, which is borrowed. Errors: KM_ERR_NOMEM. */
enum km_err km_segment_open_packed(const void *data, size_t len, struct km_segment_reader **ret,
                                   struct km_error *error) KM_CHECKED;

/* Returns the next line. A last line without a newline is returned only if `is_closed`, because
 * otherwise it may still be completed. Errors: KM_ERR_NOT_FOUND at the end, KM_ERR_CORRUPT. */
enum km_err km_segment_next(struct km_segment_reader *reader, bool is_closed,
                            struct km_audit_record *ret, struct km_error *error) KM_CHECKED;

/* Closes and frees a reader. Accepts NULL. */
void km_segment_close(struct km_segment_reader *reader);
KM_DEFINE_CLEANUP(km_segment_closep, struct km_segment_reader, km_segment_close)

/* Parses the first record of a segment. Returns false if it is missing or damaged. */
bool km_segment_first_link(const char *dir, uint64_t first, struct km_audit_link *ret);

/* Durably creates the compressed file of a closed segment, with the same content and modification
 * time, and then removes the plain file. `is_verified` says that the lines are known to match their
 * hashes. Errors: KM_ERR_NOT_FOUND, KM_ERR_CORRUPT, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_segment_compress(const char *dir, uint64_t first, bool is_verified,
                                struct km_error *error) KM_CHECKED;
