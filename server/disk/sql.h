/* SPDX-License-Identifier: Apache-2.0
 *
 * The tables of raft.db, with a checksum in every row. docs/formats/storage.md describes them.
 * There is one connection, in WAL mode with synchronous=FULL, so a commit is durable when it
 * returns.
 *
 * Unless noted otherwise, functions fail with KM_ERR_IO (SQLite or the file system failed) or
 * KM_ERR_CORRUPT (damaged data), and leave the reason in `sql->error`. Only one thread may use a
 * connection at a time.
 */
#pragma once

#include "common/util/error.h"
#include "server/disk/watermark.h"

#include <raft.h>
#include <sqlite3.h>
#include <stdbool.h>
#include <stdint.h>

#define KM_SQL_FORMAT 1
#define KM_SQL_CHUNK_LEN (256u * 1024)
#define KM_SQL_CHUNKS_MAX (1u << 20) /* per snapshot: 256 GiB */

enum km_sql_statement {
#define KM_SQL_ROW(name, text) KM_SQL_##name,
#include "server/disk/sql.def"
#undef KM_SQL_ROW
    KM_SQL_STATEMENTS
};

struct km_sql {
    sqlite3 *db;
    sqlite3_stmt *statement[KM_SQL_STATEMENTS];

    /* The initial value of all checksums. It derives from the instance id, so rows from another
     * directory fail verification. */
    uint32_t seed;
    int wal_pages;         /* the size of the write-ahead log after the last commit */
    struct km_error error; /* the last failure */
};

struct km_sql_meta {
    uint8_t instance[KM_DISK_INSTANCE_LEN];
    uint64_t term;
    uint64_t vote;

    /* The index of the first entry. Lower rows of `log` await deletion. */
    uint64_t first;

    /* The id of the latest complete snapshot, or 0. Rows with other ids await deletion. */
    uint64_t snapshot;
};

struct km_sql_snapshot {
    uint64_t id, index, term, configuration_index;
    uint64_t len;
    uint64_t n_chunks;
    uint32_t data_crc; /* of all chunks together */

    /* In the format of raft_configuration_encode. After km_sql_get_snapshot, the caller frees it
     * with raft_free. */
    struct raft_buffer configuration;
};

/* Creates the database in `dir`, where none may exist yet. */
enum km_err km_sql_create(const char *dir, const struct km_sql_meta *meta,
                          struct km_error *error) KM_CHECKED;

/* Opens an existing database, runs SQLite's integrity check, and verifies that it belongs to
 * `instance`. With `is_read_only`, it takes no lock and changes no file. `ret` must not be moved.
 * Can also fail with KM_ERR_VERSION. */
enum km_err km_sql_open(const char *dir, const uint8_t instance[KM_DISK_INSTANCE_LEN],
                        bool is_read_only, struct km_sql *ret, struct km_sql_meta *ret_meta,
                        struct km_error *error) KM_CHECKED;

/* Checkpoints the write-ahead log, which makes durable whatever a killed process left unsynced.
 * Until this is called, closing leaves the write-ahead log untouched, so that it can be examined
 * after a refused start. */
enum km_err km_sql_accept(struct km_sql *sql) KM_CHECKED;

/* Leaves no byte of a deleted entry or chunk in the database or its write-ahead log. It rewrites
 * the remaining entries in one transaction of its own. Errors: KM_ERR_IO, KM_ERR_CORRUPT,
 * KM_ERR_NOMEM. */
enum km_err km_sql_scrub(struct km_sql *sql) KM_CHECKED;

/* Closes the database. Accepts a zeroed structure. */
void km_sql_close(struct km_sql *sql);

/* Begin and commit a write transaction. */
enum km_err km_sql_begin(struct km_sql *sql) KM_CHECKED;
enum km_err km_sql_commit(struct km_sql *sql) KM_CHECKED;

/* Checkpoints the write-ahead log if it is large enough. Call it outside a transaction. */
enum km_err km_sql_checkpoint(struct km_sql *sql) KM_CHECKED;

/* Replaces the single row of the `meta` table. */
enum km_err km_sql_put_meta(struct km_sql *sql, const struct km_sql_meta *meta) KM_CHECKED;

/* Inserts a log entry. `index` must be unused. */
enum km_err km_sql_put_entry(struct km_sql *sql, uint64_t index,
                             const struct raft_entry *entry) KM_CHECKED;

/* Receives one log entry. `data` is valid during the call. An error stops the iteration. */
typedef enum km_err (*km_sql_entry_fn)(void *arg, uint64_t index, uint64_t term, int type,
                                       const void *data, size_t len);

/* Verifies the entries from `first` on, in order, and calls `each` for them. */
enum km_err km_sql_each_entry(struct km_sql *sql, uint64_t first, km_sql_entry_fn each,
                              void *arg) KM_CHECKED;

/* Gets the term of one entry. Fails with KM_ERR_NOT_FOUND if there is no such entry. */
enum km_err km_sql_entry_term(struct km_sql *sql, uint64_t index, uint64_t *ret_term) KM_CHECKED;

/* Counts the entries from `first` on. */
enum km_err km_sql_count_entries(struct km_sql *sql, uint64_t first, uint64_t *ret) KM_CHECKED;

/* Deletes the entries from `index` on. */
enum km_err km_sql_delete_entries_from(struct km_sql *sql, uint64_t index) KM_CHECKED;

/* Inserts chunk `n` of a snapshot. `len` is at most KM_SQL_CHUNK_LEN. */
enum km_err km_sql_put_chunk(struct km_sql *sql, uint64_t snapshot, uint64_t n, const void *data,
                             size_t len) KM_CHECKED;

/* Reads and verifies chunk `n` of a snapshot, which must have exactly `len` bytes. */
enum km_err km_sql_get_chunk(struct km_sql *sql, uint64_t snapshot, uint64_t n, void *ret,
                             size_t len) KM_CHECKED;

/* Inserts the row that describes a complete snapshot. */
enum km_err km_sql_put_snapshot(struct km_sql *sql,
                                const struct km_sql_snapshot *snapshot) KM_CHECKED;

/* Reads and verifies a snapshot's row. Can also fail with KM_ERR_NOT_FOUND or KM_ERR_NOMEM. */
enum km_err km_sql_get_snapshot(struct km_sql *sql, uint64_t id,
                                struct km_sql_snapshot *ret) KM_CHECKED;

/* Deletes the remains of snapshots newer than `snapshot`, which a crash interrupted. */
enum km_err km_sql_delete_unfinished(struct km_sql *sql, uint64_t snapshot) KM_CHECKED;

/* Deletes a bounded number of entries below `first` and of rows of snapshots older than
 * `snapshot`. Sets `*ret_done` if none were left. Call it inside a transaction. */
enum km_err km_sql_collect(struct km_sql *sql, uint64_t first, uint64_t snapshot,
                           bool *ret_done) KM_CHECKED;
