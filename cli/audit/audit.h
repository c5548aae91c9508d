/* SPDX-License-Identifier: Apache-2.0
 *
 * What the commands for the audit log share, apart from reading it from the cluster. Main thread
 * only.
 */
#pragma once

#include "cli/audit/stream.h"
#include "cli/client/cluster.h"
#include "cli/core/cli.h"
#include "common/util/hex.h"

#define AUDIT_ID_LEN 16 /* bytes of a fingerprint, and of the id of an object or a token */
#define AUDIT_ID_SIZE KM_HEX_SIZE(AUDIT_ID_LEN)

/* If one of these operations succeeds, its objects belong to one key. */
#define AUDIT_OF_ONE_KEY \
    "key.rotate,key.replace,key.import-version,key.promote,key.destroy,secret.update"

/* --- coverage.c --- */

/* Adds to cluster->gaps the restores that may have lost records of the period, and the servers that
 * do not answer. `until_ms` is 0 for no limit. */
void audit_check_coverage(struct audit_cluster *cluster, uint64_t since_ms, uint64_t until_ms);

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

/* How every record begins. */
#define AUDIT_RECORD_START "{\"seq\":"

/* Receives a line with its newline, if it has one, and its number in the file `path`. A line of
 * more than KM_AUDIT_LINE_MAX bytes is truncated. Returns false to stop reading with a failure. */
typedef bool audit_line_fn(void *arg, const char *line, size_t len, const char *path,
                           uint64_t number);

/* What to read. `start` is AUDIT_RECORD_START or KM_CHECKPOINT_START. */
struct audit_lines {
    const char *start;
    audit_line_fn *receive;
    void *arg;
};

/* Passes the remaining lines of `file` to lines->receive. Returns false after a failure, or once it
 * is clear that the file is of another kind, because its lines do not begin with lines->start. */
bool audit_file_read(FILE *file, const char *path, const struct audit_lines *lines);

/* As audit_file_read, for a file, for standard input ("-"), or for the files of a directory whose
 * names end in .jsonl, in the order of their names. */
bool audit_path_read(const char *path, const struct audit_lines *lines);

/* --- key.c --- */

/* A name of any kind or, if `label` or `cka_id` is set, a URI. */
struct audit_key_name {
    const char *text;
    const char *label;  /* as km_label_escape prints it */
    const char *cka_id; /* in hexadecimal */
};

/* Adds to filter->keys, as audit_values_add does, what selects the records of the keys and secrets
 * that have or had `name` in filter->token. `versions` learns their numbers. Logs the error.
 * Errors: CLI_NOT_FOUND, also if `version` is not 0 and none of them has that version. */
enum cli_exit audit_select_key(struct audit_cluster *cluster, const struct audit_key_name *name,
                               uint32_t version, Kmw__AuditFilter *filter, json_t *versions);

/* --- lookup.c: requests that a search can do without. These log nothing. --- */

/* A call_fn with a short timeout. It fails at once if audit_lookups_have_stopped. */
enum km_err audit_look_up(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                          struct km_error *error);

/* True after a timeout, or after a few denials. */
bool audit_lookups_have_stopped(void);

/* Returns the reply to the operation `body`, which the caller frees, or NULL. */
Kmw__Reply *audit_look_up_body(ProtobufCMessage *body);

/* Likewise for a KeyShow, with ids in hexadecimal. The reply's `key` is not NULL. */
Kmw__Reply *audit_look_up_key(const char *token, const char *id);

/* Writes an id or a fingerprint as records have it, or "" if it is none, and returns `ret`. */
const char *audit_id_text(ProtobufCBinaryData id, char ret[AUDIT_ID_SIZE]);

/* --- names.c: names that match nothing --- */

/* Logs an error and returns CLI_NOT_FOUND if the filter's identity, token or workload is in no
 * record, and unknown to the cluster. It may read the whole log. */
enum cli_exit audit_check_names(struct audit_cluster *cluster, const Kmw__AuditFilter *filter);

/* Logs that no `what` has `name`, and returns CLI_NOT_FOUND. `list` is the command that lists them.
 */
enum cli_exit audit_fail_unknown(const struct audit_cluster *cluster, const char *what,
                                 const char *name, const char *list);

/* True if `name` is the token's label, or its id in hexadecimal. */
bool audit_token_has_name(const Kmw__TokenInfo *token, const char *name);

/* --- selection.c: by version, which a kmw.AuditFilter does not cover --- */

struct audit_selection {
    uint32_t version;             /* of `keys`; 0: any */
    const Kmw__AuditFilter *keys; /* borrowed */
    json_t *versions;             /* see versions.c; borrowed */
};

/* Logs an error and returns false if an operation or a role in these lists does not exist. Each
 * may be NULL. */
bool audit_check_lists(const char *operations, const char *role_list);

/* As audit_merge_next, but skips the records that are not selected. */
const struct audit_record *audit_selection_next(const struct audit_selection *selection,
                                                struct audit_merge *merge);

/* True if `record` may concern selection->version, which is not 0, of the key of its `object`. */
bool audit_selection_has_version(const struct audit_selection *selection, const json_t *record,
                                 const json_t *object);

/* True if `record` is of something that a server did by itself, such as raising an alert. */
bool audit_is_event(const json_t *record);

/* --- signature.c: detached CMS (RFC 5652) in DER, beside a report. These log their errors. --- */

/* How a report begins; it takes the signer's URI. */
#define AUDIT_REPORT_START "keymoot audit report\n\nSigned by:  %s\n"

/* Signs `text` with the certificate and key of `tls`, and creates `path` and its signature file.
 * Returns false after a failure; `path` has then not been created. */
bool audit_report_write(const char *path, const char *text, const struct km_tls *tls);

/* Verifies that an auditor or officer with a certificate from `trusted`, which may have expired
 * since, signed the report `path`. Prints the result. `cluster` is the expected one, or empty. */
enum cli_exit audit_report_verify(const char *path, X509_STORE *trusted, const char *cluster);

/* --- summary.c: counts by identity, program, address, token, key, version and operation --- */

/* Returns an object that the caller releases. With --json, it has the tables "matches" and
 * "others"; otherwise those that have rows are printed. The first counts the records that match
 * both conditions. With `shows_others`, the second shows what else the same identities did in the
 * same period. */
json_t *audit_summarize(struct audit_cluster *cluster, Kmw__AuditFilter *filter,
                        const struct audit_selection *selection, bool shows_others,
                        bool *ret_has_matches);

/* Adds a copy of `value` to a filter's list of identities or keys, which has room for
 * KM_AUDIT_FILTER_VALUES_MAX, unless it is there. Returns false if the list is full. */
bool audit_values_add(char **values, size_t *n, const char *value);

/* --- verify.c --- */

/* Verifies an export as `keymoot audit verify --export` does, and prints the result. `ca`
 * is the file of the signers' CA. */
enum cli_exit audit_verify_export(const char *export, const char *checkpoints, const char *ca);

/* --- versions.c: a JSON object from object ids and fingerprints to the numbers of versions --- */

/* These add what a record, or the cluster, says about versions. */
void audit_versions_learn(json_t *versions, const json_t *record);
void audit_versions_learn_shown(json_t *versions, const Kmw__KeyShowReply *shown);

/* Returns the version that `record` concerns of the key of its `object`, or 0 if that is unknown.
 */
uint32_t audit_version_of(const json_t *versions, const json_t *record, const json_t *object);

/* Returns the version that the request used through the handle `object`, or else `object`. */
const json_t *audit_used_object(const json_t *record, const json_t *object);

/* True if `versions` has learned that the object `id` is a public key. */
bool audit_is_public_key(const json_t *versions, const char *id);

/* --- text.c: records and times as people read and write them --- */

/* Prints a record as one line: as it is, or as sanitized text. Adds its skipped repeats. */
void audit_print(const struct audit_record *record, bool is_json);

/* As km_audit_field_text for KM_AUDIT_FIELD_MAX bytes, but marks a shortened text. */
void audit_name_text(const json_t *object, const char *name, char *ret);

/* Adds a cell with a number, which is empty for 0. */
void audit_add_number(struct cli_table *table, uint64_t number);

/* As cli_parse_time for --since and --until. A period that is empty is an error too. */
bool audit_parse_period(const char *since, const char *until, uint64_t *ret_since_ms,
                        uint64_t *ret_until_ms);
