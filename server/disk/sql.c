/* SPDX-License-Identifier: Apache-2.0
 *
 * Accesses raft.db through SQLite. Every row is verified against its checksum before it is
 * returned. Used by the thread that starts the server, and then only by the storage thread.
 */
#include "server/disk/sql.h"

#include "common/util/file.h"
#include "common/util/try.h"
#include "server/disk/crc32c.h"
#include "server/disk/directory.h"

#include <assert.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#define CHECKPOINT_PAGES 1000     /* of 4 KiB */
#define APPLICATION_ID 0x4b4d5246 /* "KMRF" */
#define FORMAT_PLAUSIBLE_MAX 999  /* a higher format number is taken for damage */
#define CHUNK_ID(snapshot, n) ((snapshot) * KM_SQL_CHUNKS_MAX + (n))

static const char schema[] =
    "CREATE TABLE meta (id INTEGER PRIMARY KEY CHECK (id = 1), format INTEGER NOT NULL,"
    " instance BLOB NOT NULL, term INTEGER NOT NULL, vote INTEGER NOT NULL,"
    " first INTEGER NOT NULL, snapshot INTEGER NOT NULL, crc INTEGER NOT NULL);"
    "CREATE TABLE log (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, type INTEGER NOT NULL,"
    " data BLOB NOT NULL, crc INTEGER NOT NULL);"
    "CREATE TABLE snapshot (id INTEGER PRIMARY KEY, idx INTEGER NOT NULL, term INTEGER NOT NULL,"
    " conf_idx INTEGER NOT NULL, conf BLOB NOT NULL, len INTEGER NOT NULL,"
    " chunks INTEGER NOT NULL, data_crc INTEGER NOT NULL, crc INTEGER NOT NULL);"
    "CREATE TABLE chunk (id INTEGER PRIMARY KEY, padding BLOB NOT NULL, data BLOB NOT NULL,"
    " crc INTEGER NOT NULL);";

static const char *const statement_text[KM_SQL_STATEMENTS] = {
#define KM_SQL_ROW(name, text) [KM_SQL_##name] = (text),
#include "server/disk/sql.def"
#undef KM_SQL_ROW
};

/* Records SQLite's message for the last failure, and maps its code to KM_ERR_CORRUPT or
 * KM_ERR_IO. */
static enum km_err failed(struct km_sql *sql)
{
    int rc = sqlite3_errcode(sql->db) & 0xff; /* the primary part of an extended code */
    int os = sqlite3_system_errno(sql->db);

    km_error_set(&sql->error, "%s%s%s", sqlite3_errmsg(sql->db), os ? ": " : "",
                 os ? strerror(os) : "");
    return rc == SQLITE_CORRUPT || rc == SQLITE_NOTADB ? KM_ERR_CORRUPT : KM_ERR_IO;
}

/* --- running statements --- */

KM_DEFINE_CLEANUP(reset, sqlite3_stmt, sqlite3_reset)
KM_DEFINE_CLEANUP(finalize, sqlite3_stmt, sqlite3_finalize)

static void bind_u64(sqlite3_stmt *stmt, int column, uint64_t value)
{
    int rc = sqlite3_bind_int64(stmt, column, (int64_t)value);
    assert(rc == SQLITE_OK);
}

static void bind_blob(sqlite3_stmt *stmt, int column, const void *data, size_t len)
{
    /* A NULL pointer would bind SQL NULL, which the tables refuse. Callers keep `len` far below
     * SQLite's limit. */
    int rc = sqlite3_bind_blob64(stmt, column, len > 0 ? data : "", len, SQLITE_STATIC);
    assert(rc == SQLITE_OK);
}

static enum km_err run(struct km_sql *sql, enum km_sql_statement which)
{
    KM_CLEANUP(reset) sqlite3_stmt *stmt = sql->statement[which];

    return sqlite3_step(stmt) == SQLITE_DONE ? KM_OK : failed(sql);
}

static enum km_err run_u64(struct km_sql *sql, enum km_sql_statement which, uint64_t value)
{
    bind_u64(sql->statement[which], 1, value);
    return run(sql, which);
}

/* Steps to the next row. Returns KM_ERR_NOT_FOUND if there is none. */
static enum km_err next_row(struct km_sql *sql, sqlite3_stmt *stmt)
{
    int rc = sqlite3_step(stmt);
    if (rc == SQLITE_ROW)
        return KM_OK;

    return rc == SQLITE_DONE ? KM_ERR_NOT_FOUND : failed(sql);
}

static uint64_t column_u64(sqlite3_stmt *stmt, int column)
{
    return (uint64_t)sqlite3_column_int64(stmt, column);
}

/* Checks the column types ('i': integer, 'b': blob). SQLite converts types silently, so a
 * damaged value could still read as the right number. */
static bool columns_are(sqlite3_stmt *stmt, const char *types)
{
    for (int i = 0; types[i] != 0; i++)
        if (sqlite3_column_type(stmt, i) != (types[i] == 'b' ? SQLITE_BLOB : SQLITE_INTEGER))
            return false;
    return true;
}

/* --- checksums: a row's fields in column order, with integers as 8 bytes --- */

static uint32_t meta_crc(const struct km_sql *sql, const struct km_sql_meta *meta)
{
    uint32_t crc = km_crc32c_u64(sql->seed, KM_SQL_FORMAT);

    crc = km_crc32c(crc, meta->instance, sizeof(meta->instance));
    crc = km_crc32c_u64(crc, meta->term);
    crc = km_crc32c_u64(crc, meta->vote);
    crc = km_crc32c_u64(crc, meta->first);
    return km_crc32c_u64(crc, meta->snapshot);
}

static uint32_t entry_crc(const struct km_sql *sql, uint64_t index, uint64_t term, uint64_t type,
                          const void *data, size_t len)
{
    uint32_t crc = km_crc32c_u64(sql->seed, index);

    crc = km_crc32c_u64(crc, term);
    crc = km_crc32c_u64(crc, type);
    crc = km_crc32c_u64(crc, len);
    return km_crc32c(crc, data, len);
}

static uint32_t chunk_crc(const struct km_sql *sql, uint64_t id, const void *data, size_t len)
{
    uint32_t crc = km_crc32c_u64(sql->seed, id);
    crc = km_crc32c_u64(crc, len);
    return km_crc32c(crc, data, len);
}

static uint32_t snapshot_crc(const struct km_sql *sql, const struct km_sql_snapshot *snapshot)
{
    uint32_t crc = km_crc32c_u64(sql->seed, snapshot->id);

    crc = km_crc32c_u64(crc, snapshot->index);
    crc = km_crc32c_u64(crc, snapshot->term);
    crc = km_crc32c_u64(crc, snapshot->configuration_index);
    crc = km_crc32c_u64(crc, snapshot->configuration.len);
    crc = km_crc32c(crc, snapshot->configuration.base, snapshot->configuration.len);
    crc = km_crc32c_u64(crc, snapshot->len);
    crc = km_crc32c_u64(crc, snapshot->n_chunks);
    return km_crc32c_u64(crc, snapshot->data_crc);
}

/* --- open and close --- */

static int on_wal_commit(void *arg, sqlite3 *db, const char *name, int pages)
{
    (void)db, (void)name;
    ((struct km_sql *)arg)->wal_pages = pages;
    return SQLITE_OK;
}

static enum km_err execute(struct km_sql *sql, const char *text)
{
    return sqlite3_exec(sql->db, text, NULL, NULL, NULL) == SQLITE_OK ? KM_OK : failed(sql);
}

/* Fails unless the first row of `pragma` is `expected`. */
static enum km_err expect(struct km_sql *sql, const char *pragma, const char *expected)
{
    KM_CLEANUP(finalize) sqlite3_stmt *stmt = NULL;

    if (sqlite3_prepare_v2(sql->db, pragma, -1, &stmt, NULL) != SQLITE_OK)
        return failed(sql);
    KM_TRY(next_row(sql, stmt));

    const char *found = (const char *)sqlite3_column_text(stmt, 0);
    if (!found || strcmp(found, expected) != 0)
        return km_fail(&sql->error, KM_ERR_CORRUPT, "%s: %s", pragma, found ? found : "no result");
    return KM_OK;
}

static enum km_err connect_to(struct km_sql *sql, const char *dir, int flags)
{
    char path[4096];

    if ((size_t)snprintf(path, sizeof(path), "%s/" KM_DISK_DATABASE_FILE "-journal", dir) >=
        sizeof(path))
        return km_fail(&sql->error, KM_ERR_ARG, "path too long");

    /* The database uses no rollback journal. An intruder's could name any file, such as the master
     * key, for SQLite to delete during a command that has no sandbox. */
    unlink(path);

    snprintf(path, sizeof(path), "%s/" KM_DISK_DATABASE_FILE, dir);
    if (sqlite3_open_v2(path, &sql->db, SQLITE_OPEN_READWRITE | SQLITE_OPEN_NOMUTEX | flags,
                        NULL) != SQLITE_OK)
        return sql->db ? failed(sql) : KM_ERR_NOMEM;

    sqlite3_extended_result_codes(sql->db, 1);
    sqlite3_db_config(sql->db, SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1, NULL);

    /* Setting EXCLUSIVE before the first access avoids the shared-memory file. */
    KM_TRY(execute(
        sql, "PRAGMA locking_mode=EXCLUSIVE; PRAGMA cell_size_check=ON; PRAGMA page_size=4096;"
             "PRAGMA trusted_schema=OFF; PRAGMA temp_store=MEMORY; PRAGMA secure_delete=ON;"));
    KM_TRY(expect(sql, "PRAGMA journal_mode=WAL", "wal"));
    KM_TRY(execute(sql, "PRAGMA synchronous=FULL; PRAGMA journal_size_limit=67108864;"));
    KM_TRY(expect(sql, "PRAGMA synchronous", "2" /* FULL */));

    /* SQLite itself would report this only at the first write. */
    if (sqlite3_db_readonly(sql->db, "main") == 1)
        return km_fail(
            &sql->error, KM_ERR_CORRUPT,
            "cannot be written: check its owner and permissions" KM_REMEDY
            "if they are correct, its header is damaged: rebuild this server under a new id");

    /* The hook replaces SQLite's automatic checkpoints, which discard their errors. */
    sqlite3_wal_hook(sql->db, on_wal_commit, sql);
    return KM_OK;
}

/* Takes no lock, and creates and changes no file. */
static enum km_err connect_read_only(struct km_sql *sql, const char *dir)
{
    sqlite3_str *text = sqlite3_str_new(NULL);
    char wal[4096];

    sqlite3_str_appendall(text, "file:");
    for (const char *c = dir; *c != '\0'; c++)
        sqlite3_str_appendf(text, "%%%02x", (unsigned char)*c);

    /* SQLite would create a missing write-ahead log, unless the database is immutable. */
    snprintf(wal, sizeof(wal), "%s/" KM_DISK_DATABASE_FILE "-wal", dir);
    sqlite3_str_appendf(text, "/" KM_DISK_DATABASE_FILE "?immutable=%d", !km_file_exists(wal));

    char *uri = sqlite3_str_finish(text);
    if (!uri)
        return KM_ERR_NOMEM;

    int rc = sqlite3_open_v2(uri, &sql->db, SQLITE_OPEN_READONLY | SQLITE_OPEN_URI, "unix-none");
    sqlite3_free(uri);
    if (rc != SQLITE_OK)
        return sql->db ? failed(sql) : KM_ERR_NOMEM;

    sqlite3_db_config(sql->db, SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1, NULL);
    return execute(sql, "PRAGMA locking_mode=EXCLUSIVE; PRAGMA cell_size_check=ON;"
                        "PRAGMA trusted_schema=OFF; PRAGMA temp_store=MEMORY;");
}

static enum km_err prepare(struct km_sql *sql)
{
    for (int i = 0; i < KM_SQL_STATEMENTS; i++) {
        sqlite3_stmt **stmt = &sql->statement[i];
        if (sqlite3_prepare_v3(sql->db, statement_text[i], -1, SQLITE_PREPARE_PERSISTENT, stmt,
                               NULL) == SQLITE_OK)
            continue;

        enum km_err err = failed(sql);

        /* SQLite reports a missing table as a generic error, but here it means corruption. */
        return sqlite3_errcode(sql->db) == SQLITE_ERROR ? KM_ERR_CORRUPT : err;
    }

    return KM_OK;
}

enum km_err km_sql_accept(struct km_sql *sql)
{
    if (sqlite3_wal_checkpoint_v2(sql->db, NULL, SQLITE_CHECKPOINT_TRUNCATE, NULL, NULL) !=
        SQLITE_OK)
        return failed(sql);

    sqlite3_db_config(sql->db, SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0, NULL);
    return KM_OK;
}

void km_sql_close(struct km_sql *sql)
{
    for (int i = 0; i < KM_SQL_STATEMENTS; i++)
        sqlite3_finalize(sql->statement[i]);
    sqlite3_close(sql->db);
    memset(sql, 0, sizeof(*sql));
}

static enum km_err create(struct km_sql *sql, const char *dir, const struct km_sql_meta *meta)
{
    char pragma[64];

    snprintf(pragma, sizeof(pragma), "PRAGMA application_id=%d", APPLICATION_ID);
    KM_TRY(connect_to(sql, dir, SQLITE_OPEN_CREATE));
    KM_TRY(execute(sql, pragma));
    KM_TRY(execute(sql, schema));
    KM_TRY(prepare(sql));
    KM_TRY(km_sql_put_meta(sql, meta));
    return km_sql_accept(sql);
}

enum km_err km_sql_create(const char *dir, const struct km_sql_meta *meta, struct km_error *error)
{
    struct km_sql sql = {.seed = km_crc32c(0, meta->instance, sizeof(meta->instance))};

    enum km_err err = create(&sql, dir, meta);
    if (err)
        km_error_set(error, KM_DISK_DATABASE_FILE ": cannot create it: %s",
                     KM_ERROR_TEXT(&sql.error));

    km_sql_close(&sql);
    return err;
}

/* Verifies a database that has just been opened, prepares the statements, and reads `meta`. */
static enum km_err verify(struct km_sql *sql, const uint8_t instance[KM_DISK_INSTANCE_LEN],
                          struct km_sql_meta *ret)
{
    KM_TRY(expect(sql, "PRAGMA quick_check(1)", "ok"));
    KM_TRY(prepare(sql));

    KM_CLEANUP(reset) sqlite3_stmt *stmt = sql->statement[KM_SQL_META_GET];
    enum km_err err = next_row(sql, stmt);

    if (err == KM_ERR_NOT_FOUND)
        return km_fail(&sql->error, KM_ERR_CORRUPT, "meta row missing");
    if (err)
        return err;

    uint64_t format = column_u64(stmt, 0);
    struct km_sql_meta meta = {.term = column_u64(stmt, 2),
                               .vote = column_u64(stmt, 3),
                               .first = column_u64(stmt, 4),
                               .snapshot = column_u64(stmt, 5)};
    bool is_same = sqlite3_column_bytes(stmt, 1) == KM_DISK_INSTANCE_LEN &&
                   memcmp(sqlite3_column_blob(stmt, 1), instance, KM_DISK_INSTANCE_LEN) == 0;

    memcpy(meta.instance, instance, sizeof(meta.instance));
    bool is_intact = columns_are(stmt, "ibiiiii") && column_u64(stmt, 6) == meta_crc(sql, &meta);

    if (format > KM_SQL_FORMAT && format <= FORMAT_PLAUSIBLE_MAX)
        return km_fail(&sql->error, KM_ERR_VERSION,
                       "format %llu was written by a newer keymoot" KM_REMEDY
                       "install that release",
                       (unsigned long long)format);
    if (!is_same)
        return km_fail(&sql->error, KM_ERR_CORRUPT,
                       "belongs to another data directory than the identity file" KM_REMEDY
                       "put this server's own files back, or rebuild it under a new id");
    if (!is_intact || format != KM_SQL_FORMAT)
        return km_fail(&sql->error, KM_ERR_CORRUPT,
                       "meta row: checksum differs: term and vote are damaged" KM_REMEDY
                       "rebuild this server under a new id");

    *ret = meta;
    return KM_OK;
}

enum km_err km_sql_open(const char *dir, const uint8_t instance[KM_DISK_INSTANCE_LEN],
                        bool is_read_only, struct km_sql *ret, struct km_sql_meta *ret_meta,
                        struct km_error *error)
{
    memset(ret, 0, sizeof(*ret));
    ret->seed = km_crc32c(0, instance, KM_DISK_INSTANCE_LEN);

    enum km_err err = is_read_only ? connect_read_only(ret, dir) : connect_to(ret, dir, 0);
    if (!err)
        err = verify(ret, instance, ret_meta);
    if (err) {
        /* SQLite's own messages lack a remedy, so add one. */
        if (err == KM_ERR_CORRUPT && !km_error_remedy(&ret->error))
            km_error_amend(&ret->error,
                           "%s: the file is damaged" KM_REMEDY "rebuild this server under a new id",
                           ret->error.cause);
        km_error_amend(&ret->error, KM_DISK_DATABASE_FILE ": %s", ret->error.cause);
        km_fail_from(error, err, &ret->error);
        km_sql_close(ret);
    }

    return err;
}

/* --- transactions --- */

enum km_err km_sql_begin(struct km_sql *sql)
{
    return run(sql, KM_SQL_BEGIN);
}

enum km_err km_sql_commit(struct km_sql *sql)
{
    return run(sql, KM_SQL_COMMIT);
}

enum km_err km_sql_checkpoint(struct km_sql *sql)
{
    if (sql->wal_pages < CHECKPOINT_PAGES)
        return KM_OK;

    sql->wal_pages = 0;
    int rc = sqlite3_wal_checkpoint_v2(sql->db, NULL, SQLITE_CHECKPOINT_PASSIVE, NULL, NULL);
    return rc == SQLITE_OK ? KM_OK : failed(sql);
}

/* secure_delete zeroes deleted rows and freed pages, but not the copies that rebalancing leaves in
 * the unused part of a B-tree page. So the log moves to fresh pages. Chunks need not: one page of
 * padding puts their data into overflow pages, which are never rebalanced. */
enum km_err km_sql_scrub(struct km_sql *sql)
{
    KM_TRY(execute(sql, "BEGIN IMMEDIATE;"
                        "CREATE TEMP TABLE kept AS SELECT * FROM log;"
                        "DELETE FROM log;"
                        "INSERT INTO log SELECT * FROM kept;"
                        "DROP TABLE kept;"
                        "COMMIT;"));

    sql->wal_pages = 0;
    return km_sql_accept(sql); /* truncates the write-ahead log */
}

/* --- rows --- */

enum km_err km_sql_put_meta(struct km_sql *sql, const struct km_sql_meta *meta)
{
    sqlite3_stmt *stmt = sql->statement[KM_SQL_META_PUT];

    bind_u64(stmt, 1, KM_SQL_FORMAT);
    bind_blob(stmt, 2, meta->instance, sizeof(meta->instance));
    bind_u64(stmt, 3, meta->term);
    bind_u64(stmt, 4, meta->vote);
    bind_u64(stmt, 5, meta->first);
    bind_u64(stmt, 6, meta->snapshot);
    bind_u64(stmt, 7, meta_crc(sql, meta));
    return run(sql, KM_SQL_META_PUT);
}

enum km_err km_sql_put_entry(struct km_sql *sql, uint64_t index, const struct raft_entry *entry)
{
    sqlite3_stmt *stmt = sql->statement[KM_SQL_ENTRY_PUT];

    bind_u64(stmt, 1, index);
    bind_u64(stmt, 2, entry->term);
    bind_u64(stmt, 3, (uint64_t)entry->type);
    bind_blob(stmt, 4, entry->buf.base, entry->buf.len);
    bind_u64(
        stmt, 5,
        entry_crc(sql, index, entry->term, (uint64_t)entry->type, entry->buf.base, entry->buf.len));
    return run(sql, KM_SQL_ENTRY_PUT);
}

enum km_err km_sql_each_entry(struct km_sql *sql, uint64_t first, km_sql_entry_fn each, void *arg)
{
    KM_CLEANUP(reset) sqlite3_stmt *stmt = sql->statement[KM_SQL_ENTRY_EACH];
    enum km_err err;

    bind_u64(stmt, 1, first);
    while ((err = next_row(sql, stmt)) == KM_OK) {
        uint64_t index = column_u64(stmt, 0);
        uint64_t term = column_u64(stmt, 1);
        uint64_t type = column_u64(stmt, 2);
        const void *data = sqlite3_column_blob(stmt, 3);
        size_t len = (size_t)sqlite3_column_bytes(stmt, 3);

        if (!columns_are(stmt, "iiibi") ||
            column_u64(stmt, 4) != entry_crc(sql, index, term, type, data, len))
            return km_fail(&sql->error, KM_ERR_CORRUPT,
                           "entry %llu: checksum differs: the log is damaged" KM_REMEDY
                           "rebuild this server under a new id",
                           (unsigned long long)index);
        if (type != RAFT_COMMAND && type != RAFT_BARRIER && type != RAFT_CHANGE)
            return km_fail(&sql->error, KM_ERR_CORRUPT, "entry %llu: unknown type %llu",
                           (unsigned long long)index, (unsigned long long)type);
        KM_TRY(each(arg, index, term, (int)type, data, len));
    }

    return err == KM_ERR_NOT_FOUND ? KM_OK : err;
}

/* Runs a statement that selects one integer for `key`. */
static enum km_err select_u64(struct km_sql *sql, enum km_sql_statement which, uint64_t key,
                              uint64_t *ret)
{
    KM_CLEANUP(reset) sqlite3_stmt *stmt = sql->statement[which];

    bind_u64(stmt, 1, key);
    KM_TRY(next_row(sql, stmt));

    *ret = column_u64(stmt, 0);
    return KM_OK;
}

enum km_err km_sql_entry_term(struct km_sql *sql, uint64_t index, uint64_t *ret_term)
{
    return select_u64(sql, KM_SQL_ENTRY_TERM, index, ret_term);
}

enum km_err km_sql_count_entries(struct km_sql *sql, uint64_t first, uint64_t *ret)
{
    return select_u64(sql, KM_SQL_ENTRY_COUNT, first, ret);
}

enum km_err km_sql_delete_entries_from(struct km_sql *sql, uint64_t index)
{
    return run_u64(sql, KM_SQL_ENTRY_CUT, index);
}

enum km_err km_sql_put_chunk(struct km_sql *sql, uint64_t snapshot, uint64_t n, const void *data,
                             size_t len)
{
    assert(n < KM_SQL_CHUNKS_MAX && len <= KM_SQL_CHUNK_LEN);
    sqlite3_stmt *stmt = sql->statement[KM_SQL_CHUNK_PUT];
    bind_u64(stmt, 1, CHUNK_ID(snapshot, n));
    bind_blob(stmt, 2, data, len);
    bind_u64(stmt, 3, chunk_crc(sql, CHUNK_ID(snapshot, n), data, len));
    return run(sql, KM_SQL_CHUNK_PUT);
}

enum km_err km_sql_get_chunk(struct km_sql *sql, uint64_t snapshot, uint64_t n, void *ret,
                             size_t len)
{
    KM_CLEANUP(reset) sqlite3_stmt *stmt = sql->statement[KM_SQL_CHUNK_GET];

    bind_u64(stmt, 1, CHUNK_ID(snapshot, n));
    enum km_err err = next_row(sql, stmt);
    if (err == KM_ERR_NOT_FOUND)
        return km_fail(&sql->error, KM_ERR_CORRUPT,
                       "snapshot chunk %llu is missing: the snapshot is damaged" KM_REMEDY
                       "rebuild this server under a new id",
                       (unsigned long long)n);
    if (err)
        return err;

    const void *data = sqlite3_column_blob(stmt, 0);
    size_t found = (size_t)sqlite3_column_bytes(stmt, 0);
    if (!columns_are(stmt, "bi") || found != len ||
        column_u64(stmt, 1) != chunk_crc(sql, CHUNK_ID(snapshot, n), data, found))
        return km_fail(&sql->error, KM_ERR_CORRUPT,
                       "snapshot chunk %llu: checksum differs: the snapshot is damaged" KM_REMEDY
                       "rebuild this server under a new id",
                       (unsigned long long)n);

    memcpy(ret, data, len);
    return KM_OK;
}

enum km_err km_sql_put_snapshot(struct km_sql *sql, const struct km_sql_snapshot *snapshot)
{
    sqlite3_stmt *stmt = sql->statement[KM_SQL_SNAPSHOT_PUT];

    bind_u64(stmt, 1, snapshot->id);
    bind_u64(stmt, 2, snapshot->index);
    bind_u64(stmt, 3, snapshot->term);
    bind_u64(stmt, 4, snapshot->configuration_index);
    bind_blob(stmt, 5, snapshot->configuration.base, snapshot->configuration.len);
    bind_u64(stmt, 6, snapshot->len);
    bind_u64(stmt, 7, snapshot->n_chunks);
    bind_u64(stmt, 8, snapshot->data_crc);
    bind_u64(stmt, 9, snapshot_crc(sql, snapshot));
    return run(sql, KM_SQL_SNAPSHOT_PUT);
}

enum km_err km_sql_get_snapshot(struct km_sql *sql, uint64_t id, struct km_sql_snapshot *ret)
{
    KM_CLEANUP(reset) sqlite3_stmt *stmt = sql->statement[KM_SQL_SNAPSHOT_GET];

    bind_u64(stmt, 1, id);
    KM_TRY(next_row(sql, stmt));

    struct km_sql_snapshot snapshot = {
        .id = id,
        .index = column_u64(stmt, 0),
        .term = column_u64(stmt, 1),
        .configuration_index = column_u64(stmt, 2),
        .configuration = {(void *)sqlite3_column_blob(stmt, 3),
                          (size_t)sqlite3_column_bytes(stmt, 3)},
        .len = column_u64(stmt, 4),
        .n_chunks = column_u64(stmt, 5),
        .data_crc = (uint32_t)column_u64(stmt, 6),
    };
    if (!columns_are(stmt, "iiibiiii") || column_u64(stmt, 6) > UINT32_MAX ||
        column_u64(stmt, 7) != snapshot_crc(sql, &snapshot))
        return km_fail(&sql->error, KM_ERR_CORRUPT,
                       "snapshot row: checksum differs: the snapshot is damaged" KM_REMEDY
                       "rebuild this server under a new id");

    void *copy = raft_malloc(snapshot.configuration.len + 1);
    if (!copy)
        return KM_ERR_NOMEM;

    memcpy(copy, snapshot.configuration.base, snapshot.configuration.len);
    snapshot.configuration.base = copy;
    *ret = snapshot;
    return KM_OK;
}

enum km_err km_sql_delete_unfinished(struct km_sql *sql, uint64_t snapshot)
{
    KM_TRY(run_u64(sql, KM_SQL_CHUNK_CUT, CHUNK_ID(snapshot + 1, 0)));
    return run_u64(sql, KM_SQL_SNAPSHOT_CUT, snapshot);
}

enum km_err km_sql_collect(struct km_sql *sql, uint64_t first, uint64_t snapshot, bool *ret_done)
{
    int before = sqlite3_total_changes(sql->db);

    KM_TRY(run_u64(sql, KM_SQL_ENTRY_COLLECT, first));
    KM_TRY(run_u64(sql, KM_SQL_CHUNK_COLLECT, CHUNK_ID(snapshot, 0)));
    KM_TRY(run_u64(sql, KM_SQL_SNAPSHOT_COLLECT, snapshot));
    *ret_done = sqlite3_total_changes(sql->db) == before;
    return KM_OK;
}
