/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes raft.db and the watermark on the storage thread. A failed write terminates the process.
 *
 * Invariant: the watermark never exceeds the durable state. It is raised after a transaction
 * commits, and lowered before a transaction that removes entries.
 */
#include "server/disk/disk_writer.h"

#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "server/disk/crc32c.h"
#include "server/disk/directory.h"
#include "server/disk/disk_load.h"
#include "server/disk/disk_sqlite.h"
#include "server/disk/peer_watermarks.h"

#include <assert.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/statvfs.h>
#include <unistd.h>

#define CHUNKS_PER_STEP 4
#define WATERMARK_SYNC_MS 1000

_Noreturn void km_disk_stop_process(const char *dir, const char *what, const char *reason)
{
    km_log(KM_LOG_ERROR,
           "%s/%s: %s: stopping, because data that is not on disk must not be acknowledged", dir,
           what, reason);
    _exit(KM_DISK_EXIT);
}

/* These two terminate the process if a database or watermark operation failed. */
static void check_database(struct km_disk_writer *writer, enum km_err err)
{
    if (err == KM_ERR_IO || (err == KM_ERR_CORRUPT && writer->sql.error.cause[0] != 0))
        km_disk_stop_process(writer->dir, KM_DISK_DATABASE_FILE, KM_ERROR_TEXT(&writer->sql.error));
    if (err)
        km_disk_stop_process(writer->dir, KM_DISK_DATABASE_FILE,
                             err == KM_ERR_NOT_FOUND ? "a row is missing" : km_err_text(err));
}

static void check_watermark(struct km_disk_writer *writer, enum km_err err)
{
    if (err)
        km_disk_stop_process(writer->dir, KM_WATERMARK_FILE, strerror(errno));
}

/* --- opening and loading --- */

static const struct km_disk_writer closed_writer = {.dir_fd = -1,
                                                    .watermark = {.fd = -1, .copy_fd = -1}};

/* How open_writer uses the directory. The last two take no lock and change no file. */
enum access { ACCESS_WRITE, ACCESS_READ, ACCESS_READ_WITHOUT_DATABASE };

static enum km_err open_watermark(struct km_disk_writer *writer, const char *watermark_dir,
                                  enum access access, struct km_error *error)
{
    bool is_writer = access == ACCESS_WRITE;

    KM_TRY(km_watermark_open(writer->dir_fd, watermark_dir, is_writer, &writer->watermark, error));
    if (!is_writer || !watermark_dir || writer->watermark.copy_fd >= 0)
        return KM_OK;

    const char *cause = strerror(errno);
    char copy[PATH_MAX];

    snprintf(copy, sizeof(copy), "%s/" KM_WATERMARK_FILE, watermark_dir);
    if (km_file_exists(copy))
        return km_fail(error, KM_ERR_IO,
                       "cannot open %s, which would reveal a rollback to older data: %s" KM_REMEDY
                       "give it and its directory to the server's user",
                       copy, cause);

    km_log(KM_LOG_WARN,
           "watermark_dir: %s: %s; without it, only the other servers can detect that the data "
           "directory was restored from an older copy",
           watermark_dir, cause);
    return KM_OK;
}

/* The caller closes `writer`, also after a failure. */
static enum km_err open_writer(const char *dir, const char *watermark_dir, const char *cluster,
                               uint64_t server_id, const char *name, enum access access,
                               struct km_disk_writer *writer, struct km_error *error)
{
    struct km_disk_identity identity = {0};

    *writer = closed_writer;
    writer->dir = strdup(dir);
    if (!writer->dir)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    if (access == ACCESS_WRITE)
        KM_TRY(km_disk_directory_open(dir, &writer->dir_fd, error));
    else
        KM_TRY(km_disk_directory_open_unlocked(dir, &writer->dir_fd, error));

    KM_TRY(km_disk_identity_read(writer->dir_fd, dir, &identity, error));
    if (strcmp(identity.cluster, cluster) != 0 || identity.server_id != server_id ||
        strcmp(identity.name, name) != 0)
        return km_fail(
            error, KM_ERR_CONF,
            "%s: belongs to server %llu (%s) of cluster %s, but this is server %llu (%s) "
            "of cluster %s",
            dir, (unsigned long long)identity.server_id, identity.name, identity.cluster,
            (unsigned long long)server_id, name, cluster);
    if (faccessat(writer->dir_fd, KM_DISK_DATABASE_FILE, F_OK, 0) != 0)
        return km_fail(
            error, errno == ENOENT ? KM_ERR_CORRUPT : KM_ERR_IO,
            KM_DISK_DATABASE_FILE
            ": %s, but the directory was initialized: votes and entries are lost" KM_REMEDY
            "rebuild this server under a new id",
            errno == ENOENT ? "file missing" : strerror(errno));

    KM_TRY(open_watermark(writer, watermark_dir, access, error));
    if (access == ACCESS_READ_WITHOUT_DATABASE)
        return KM_OK;

    KM_TRY(km_sql_open(dir, identity.instance, access == ACCESS_READ, &writer->sql, &writer->meta,
                       error));
    return km_watermark_check_vote(&writer->watermark, identity.instance, writer->meta.term,
                                   writer->meta.vote, error);
}

enum km_err km_disk_writer_open(const char *dir, const char *watermark_dir, const char *cluster,
                                uint64_t server_id, const char *name, struct km_disk_writer *ret,
                                struct km_error *error)
{
    enum km_err err =
        open_writer(dir, watermark_dir, cluster, server_id, name, ACCESS_WRITE, ret, error);

    if (err)
        km_disk_writer_close(ret);
    return err;
}

enum km_err km_disk_inspect(const char *dir, const char *watermark_dir, const char *cluster,
                            uint64_t server_id, const char *name, struct km_disk_state *ret,
                            struct km_error *error)
{
    KM_CLEANUP(km_disk_writer_close) struct km_disk_writer reader = closed_writer;
    enum access access = ret ? ACCESS_READ : ACCESS_READ_WITHOUT_DATABASE;

    KM_TRY(open_writer(dir, watermark_dir, cluster, server_id, name, access, &reader, error));
    if (!ret)
        return KM_OK;
    return km_disk_load(&reader.sql, &reader.meta, &reader.watermark, ret, error);
}

void km_disk_writer_close(struct km_disk_writer *writer)
{
    free(writer->put.chunk);
    km_sql_close(&writer->sql);
    km_watermark_close(&writer->watermark);
    km_closep(&writer->dir_fd);
    free(writer->dir);
    *writer = closed_writer;
}

static void write_watermark(struct km_disk_writer *writer, bool is_synced)
{
    struct km_watermark_state state = {.term = writer->meta.term,
                                       .vote = writer->meta.vote,
                                       .last = writer->last,
                                       .last_term = writer->last_term};

    memcpy(state.instance, writer->meta.instance, sizeof(state.instance));
    bool is_changed = memcmp(&state, &writer->watermark.state, sizeof(state)) != 0;
    bool needs_sync = is_synced && writer->watermark.is_dirty;
    if (!is_changed && !needs_sync && !writer->watermark.is_damaged)
        return;

    /* The next write goes to the damaged slot and repairs it. */
    writer->watermark.is_damaged = false;
    check_watermark(writer, km_watermark_write(&writer->watermark, &state, is_synced));
    if (is_synced)
        writer->synced_ms = km_now_ms();
}

enum km_err km_disk_writer_load(struct km_disk_writer *writer, struct km_disk_state *ret,
                                struct km_error *error)
{
    struct km_disk_state state = {0};

    KM_TRY(km_disk_load(&writer->sql, &writer->meta, &writer->watermark, &state, error));

    if (writer->watermark.is_damaged)
        km_log(KM_LOG_WARN,
               "%s/" KM_WATERMARK_FILE ": one of its two slots is damaged; using the other one",
               writer->dir);

    writer->last = state.start_index + state.n_entries - 1;
    writer->last_term = 0;
    if (state.snapshot) {
        writer->snapshot_index = state.snapshot->index;
        writer->last_term = writer->snapshot_term = state.snapshot->term;
        writer->snapshot_len = state.snapshot->bufs[0].len;
    }

    if (state.n_entries > 0)
        writer->last_term = state.entries[state.n_entries - 1].term;
    writer->next_snapshot = writer->meta.snapshot + 1;
    writer->is_collecting = true;

    /* Data that a killed process wrote without syncing is readable now, but could be lost in a
     * power failure. libraft assumes that it is durable, so make it so. */
    check_database(writer, km_sql_accept(&writer->sql));
    check_database(writer, km_sql_begin(&writer->sql));
    check_database(writer, km_sql_delete_unfinished(&writer->sql, writer->meta.snapshot));
    check_database(writer, km_sql_commit(&writer->sql));
    write_watermark(writer, true /* is_synced */);
    if (km_peer_watermarks_read(writer->dir_fd, state.peer_watermarks, &state.n_peer_watermarks,
                                &writer->peer_watermarks_sequence) != KM_OK)
        km_log(KM_LOG_WARN,
               "%s/" KM_PEER_WATERMARKS_FILE
               ": unreadable; discarding the saved watermarks of the other servers",
               writer->dir);

    *ret = state;
    return KM_OK;
}

enum km_err km_disk_writer_bootstrap(struct km_disk_writer *writer,
                                     const struct raft_configuration *configuration)
{
    uint64_t n = 0;

    check_database(writer, km_sql_count_entries(&writer->sql, 0, &n));
    if (writer->meta.term != 0 || writer->meta.vote != 0 || writer->meta.snapshot != 0 || n != 0 ||
        writer->watermark.state.term != 0)
        return KM_ERR_EXISTS;

    struct raft_entry entry = {.term = 1, .type = RAFT_CHANGE};
    if (raft_configuration_encode(configuration, &entry.buf) != 0)
        return KM_ERR_NOMEM;

    check_database(writer, km_sql_accept(&writer->sql));
    km_disk_writer_begin(writer);
    km_disk_writer_set_vote(writer, entry.term, 0 /* no vote */);
    writer->last = 0;
    km_disk_writer_append(writer, 1, &entry, 1);
    km_disk_writer_commit(writer, true /* is_vote */);
    raft_free(entry.buf.base);
    return KM_OK;
}

/* --- transactions --- */

void km_disk_writer_begin(struct km_disk_writer *writer)
{
    check_database(writer, km_sql_begin(&writer->sql));
}

void km_disk_writer_set_vote(struct km_disk_writer *writer, uint64_t term, uint64_t vote)
{
    writer->meta.term = term;
    writer->meta.vote = vote;
    writer->is_meta_changed = true;
}

void km_disk_writer_append(struct km_disk_writer *writer, uint64_t first,
                           const struct raft_entry *entries, unsigned n)
{
    assert(first == writer->last + 1);
    for (unsigned i = 0; i < n; i++)
        check_database(writer, km_sql_put_entry(&writer->sql, first + i, &entries[i]));
    if (n == 0)
        return;

    writer->last = first + n - 1;
    writer->last_term = entries[n - 1].term;
}

void km_disk_writer_truncate(struct km_disk_writer *writer, uint64_t index)
{
    if (index > writer->last)
        return; /* the common case: libraft truncates before every append */

    assert(index > writer->snapshot_index && index >= writer->meta.first);
    uint64_t before = index - 1;
    uint64_t term = 0;
    if (before >= writer->meta.first)
        check_database(writer, km_sql_entry_term(&writer->sql, before, &term));
    else if (before == writer->snapshot_index)
        term = writer->snapshot_term;
    if (index <= writer->watermark.state.last)
        check_watermark(writer, km_watermark_lower(&writer->watermark, before, term));

    check_database(writer, km_sql_delete_entries_from(&writer->sql, index));
    writer->last = before;
    writer->last_term = term;
}

void km_disk_writer_commit(struct km_disk_writer *writer, bool is_vote)
{
    if (writer->is_meta_changed)
        check_database(writer, km_sql_put_meta(&writer->sql, &writer->meta));
    writer->is_meta_changed = false;
    check_database(writer, km_sql_commit(&writer->sql));
    write_watermark(writer, is_vote);
}

/* --- snapshots --- */

void km_disk_writer_put_start(struct km_disk_writer *writer, const struct raft_snapshot *snapshot,
                              unsigned trailing)
{
    struct km_disk_put put = {.snapshot = snapshot,
                              .trailing = trailing,
                              .id = writer->next_snapshot++,
                              .chunk = writer->put.chunk};

    assert(!writer->put.snapshot);
    assert(trailing == 0 || snapshot->index <= writer->last);

    for (unsigned i = 0; i < snapshot->n_bufs; i++)
        put.len += snapshot->bufs[i].len;
    if (!put.chunk)
        put.chunk = malloc(KM_SQL_CHUNK_LEN);
    if (!put.chunk)
        check_database(writer, KM_ERR_NOMEM);

    writer->put = put;
}

/* Fills put->chunk from the snapshot's buffers and returns its length. */
static size_t next_chunk(struct km_disk_put *put)
{
    size_t len = 0;

    while (len < KM_SQL_CHUNK_LEN && put->buf < put->snapshot->n_bufs) {
        const struct raft_buffer *buf = &put->snapshot->bufs[put->buf];
        size_t n = MIN(buf->len - put->offset, KM_SQL_CHUNK_LEN - len);
        if (n > 0)
            memcpy(put->chunk + len, (const uint8_t *)buf->base + put->offset, n);

        len += n;
        put->offset += n;
        if (put->offset == buf->len) {
            put->buf++;
            put->offset = 0;
        }
    }

    return len;
}

/* Makes the written chunks the current snapshot, as part of the open transaction. */
static void finish_put(struct km_disk_writer *writer)
{
    struct km_disk_put *put = &writer->put;
    const struct raft_snapshot *snapshot = put->snapshot;
    struct km_sql_snapshot row = {.id = put->id,
                                  .index = snapshot->index,
                                  .term = snapshot->term,
                                  .configuration_index = snapshot->configuration_index,
                                  .len = put->len,
                                  .n_chunks = put->n_chunks,
                                  .data_crc = put->crc};

    if (raft_configuration_encode(&snapshot->configuration, &row.configuration) != 0)
        check_database(writer, KM_ERR_NOMEM);
    check_database(writer, km_sql_put_snapshot(&writer->sql, &row));
    raft_free(row.configuration.base);
    if (put->trailing == 0) {
        /* The snapshot came from the leader. Entries above it must be deleted now; those below
         * it are collected later. */
        const struct km_watermark_state *watermark = &writer->watermark.state;
        if (watermark->last > row.index ||
            (watermark->last == row.index && watermark->last_term != row.term))
            check_watermark(writer, km_watermark_lower(&writer->watermark, 0, 0));

        check_database(writer, km_sql_delete_entries_from(&writer->sql, row.index + 1));
        writer->meta.first = row.index + 1;
        writer->last = row.index;
        writer->last_term = row.term;
    } else if (row.index >= put->trailing && row.index - put->trailing + 1 > writer->meta.first) {
        writer->meta.first = row.index - put->trailing + 1;
    }

    writer->meta.snapshot = row.id;
    writer->is_meta_changed = true;
    writer->snapshot_index = row.index;
    writer->snapshot_term = row.term;
    writer->snapshot_len = row.len;
    writer->is_collecting = true;
}

bool km_disk_writer_put_step(struct km_disk_writer *writer)
{
    struct km_disk_put *put = &writer->put;

    km_disk_writer_begin(writer);
    for (int i = 0; i < CHUNKS_PER_STEP; i++) {
        size_t len = next_chunk(put);
        if (len == 0)
            break;

        check_database(writer,
                       km_sql_put_chunk(&writer->sql, put->id, put->n_chunks++, put->chunk, len));
        put->crc = km_crc32c(put->crc, put->chunk, len);
    }

    bool is_done = put->buf == put->snapshot->n_bufs;
    if (is_done) {
        finish_put(writer);
        put->snapshot = NULL;
    }

    km_disk_writer_commit(writer, false /* is_vote */);
    return is_done;
}

void km_disk_writer_get_start(struct km_disk_writer *writer)
{
    struct km_sql_snapshot row = {0};

    assert(!writer->get.snapshot && writer->meta.snapshot != 0);
    check_database(writer, km_sql_get_snapshot(&writer->sql, writer->meta.snapshot, &row));

    struct km_disk_get get = {.id = row.id, .n_chunks = row.n_chunks, .expected = row.data_crc};
    check_database(writer, km_disk_snapshot_new(&row, &get.snapshot));
    writer->get = get;
}

struct raft_snapshot *km_disk_writer_get_step(struct km_disk_writer *writer)
{
    struct km_disk_get *get = &writer->get;
    const struct raft_buffer *buf = &get->snapshot->bufs[0];

    for (int i = 0; i < CHUNKS_PER_STEP && get->n < get->n_chunks; i++, get->n++) {
        uint8_t *chunk = (uint8_t *)buf->base + get->n * KM_SQL_CHUNK_LEN;
        size_t len = km_disk_chunk_len(buf->len, get->n);
        check_database(writer, km_sql_get_chunk(&writer->sql, get->id, get->n, chunk, len));
        get->crc = km_crc32c(get->crc, chunk, len);
    }

    if (get->n < get->n_chunks)
        return NULL;
    if (get->crc != get->expected)
        km_disk_stop_process(writer->dir, KM_DISK_DATABASE_FILE, "the snapshot's checksum differs");

    return KM_TAKE(get->snapshot);
}

/* --- maintenance --- */

void km_disk_writer_save_peer_watermarks(struct km_disk_writer *writer,
                                         const struct km_peer_watermark *peer_watermarks, size_t n)
{
    if (km_peer_watermarks_write(writer->dir_fd, ++writer->peer_watermarks_sequence,
                                 peer_watermarks, n) != KM_OK)
        km_log(KM_LOG_WARN, "%s/" KM_PEER_WATERMARKS_FILE ": %s", writer->dir, strerror(errno));
}

void km_disk_writer_collect(struct km_disk_writer *writer)
{
    bool is_done = false;
    /* Keep a snapshot that is being read. */
    uint64_t snapshot = writer->get.snapshot ? writer->get.id : writer->meta.snapshot;
    check_database(writer, km_sql_begin(&writer->sql));
    check_database(writer, km_sql_collect(&writer->sql, writer->meta.first, snapshot, &is_done));
    check_database(writer, km_sql_commit(&writer->sql));
    writer->is_collecting = !is_done || snapshot != writer->meta.snapshot;
}

void km_disk_writer_scrub(struct km_disk_writer *writer)
{
    assert(!writer->is_collecting);
    check_database(writer, km_sql_scrub(&writer->sql));
}

void km_disk_writer_maintain(struct km_disk_writer *writer)
{
    check_database(writer, km_sql_checkpoint(&writer->sql));
    if (!writer->watermark.is_dirty)
        return;

    uint64_t now = km_now_ms();
    if (now - writer->synced_ms < WATERMARK_SYNC_MS)
        return;

    check_watermark(writer, km_watermark_sync(&writer->watermark));
    writer->synced_ms = now;
}

unsigned short km_disk_writer_capacity(const struct km_disk_writer *writer)
{
    struct statvfs fs;

    if (fstatvfs(writer->dir_fd, &fs) != 0)
        return 0;

    uint64_t kib = (uint64_t)fs.f_bavail * fs.f_frsize / 1024;
    uint64_t reserved = writer->snapshot_len / 1024;

    kib = kib > reserved ? kib - reserved : 0;
    return (unsigned short)MIN(kib, UINT16_MAX);
}
