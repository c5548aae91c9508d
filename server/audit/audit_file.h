/* SPDX-License-Identifier: Apache-2.0
 *
 * The file format of the audit log. Each record is one line:
 *
 *   {"seq":N,"prev":"<hash of record N-1>",...,"hash":"<SHA-256 of the line up to this field>"}
 *
 * No state; any thread.
 */
#ifndef KM_AUDIT_AUDIT_FILE_H
#define KM_AUDIT_AUDIT_FILE_H

#include "server/audit/audit.h"

#include <stdio.h>

#define KM_AUDIT_LINE_MAX (64 * 1024) /* maximum length of a line, in bytes */

/* The last record of a hash chain. All zeros for an empty chain. */
struct km_audit_chain {
    uint64_t sequence;
    uint8_t hash[KM_AUDIT_HASH_LEN];
};

/* Writes the next record of `chain`, with the JSON members in `body`, to `line`
 * (KM_AUDIT_LINE_MAX bytes) and advances `chain`. Returns the length, including the newline. */
size_t km_audit_line(struct km_audit_chain *chain, const char *body, size_t body_len, char *line);

/* Reads `file` and advances `chain` over its valid records. With `is_first_known`, the first
 * record must follow `chain`; otherwise its number and `prev` are not checked. `*ret_good` is
 * the length of the valid part in bytes. Returns true if the whole file is valid; otherwise
 * `error` names the first invalid record. */
bool km_audit_verify_file(FILE *file, struct km_audit_chain *chain, bool is_first_known,
                          long *ret_good, struct km_error *error);

/* Lists the log files in `dir` as the sorted numbers of their first records. The caller frees
 * the array. Errors: KM_ERR_IO (with errno set), KM_ERR_NOMEM. */
enum km_err km_audit_files(const char *dir, uint64_t **ret, size_t *ret_n) KM_CHECKED;

/* Writes the path of the file whose first record is `first` to `ret` (`ret_len` bytes). */
void km_audit_file_name(const char *dir, uint64_t first, char *ret, size_t ret_len);

#endif
