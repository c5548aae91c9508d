/* SPDX-License-Identifier: Apache-2.0
 *
 * Performs the storage thread's operations on the database and the watermark, and tracks their
 * contents. disk_sqlite.c schedules the operations. A function without a return status
 * terminates the process if it fails (km_disk_stop_process).
 *
 * Thread: the storage thread. The writer is opened before that thread starts.
 */
#pragma once

#include "server/disk/disk.h"
#include "server/disk/sql.h"

struct km_disk_put {
    const struct raft_snapshot *snapshot; /* borrowed; NULL if no write is in progress */
    unsigned trailing;
    uint64_t id;
    uint64_t n_chunks;
    uint64_t len;
    unsigned buf; /* the buffer and offset at which the next chunk starts */
    size_t offset;
    uint32_t crc;
    uint8_t *chunk;
};

struct km_disk_get {
    struct raft_snapshot *snapshot; /* NULL if no read is in progress */
    uint64_t id;
    uint64_t n;
    uint64_t n_chunks;
    uint32_t crc;
    uint32_t expected;
};

struct km_disk_writer {
    char *dir;
    int dir_fd;
    struct km_sql sql;
    struct km_watermark watermark;
    struct km_sql_meta meta;
    uint64_t last; /* the last entry, including those in the open transaction */
    uint64_t last_term;
    uint64_t snapshot_index;
    uint64_t snapshot_term;
    uint64_t snapshot_len;
    uint64_t next_snapshot; /* the id of the next snapshot */
    bool is_meta_changed;
    bool is_collecting;
    uint64_t synced_ms; /* when the watermark was last synced (CLOCK_MONOTONIC) */
    struct km_disk_put put;
    struct km_disk_get get;
    uint64_t peer_watermarks_sequence;
};

/* Logs that writing the file `what` in `dir` failed for `reason`, and exits with KM_DISK_EXIT. */
_Noreturn void km_disk_stop_process(const char *dir, const char *what, const char *reason);

/* Locks `dir`, checks its identity, and opens the database and the watermark. SQLite keeps a
 * pointer into `ret`, so do not move it. See km_disk_sqlite_open for the arguments and errors. */
enum km_err km_disk_writer_open(const char *dir, const char *watermark_dir, const char *cluster,
                                uint64_t server_id, const char *name, struct km_disk_writer *ret,
                                struct km_error *error) KM_CHECKED;

/* Closes the files and releases the lock. */
void km_disk_writer_close(struct km_disk_writer *writer);

/* Implement `load` and `bootstrap` of struct km_disk_ops. */
enum km_err km_disk_writer_load(struct km_disk_writer *writer, struct km_disk_state *ret,
                                struct km_error *error) KM_CHECKED;
enum km_err km_disk_writer_bootstrap(struct km_disk_writer *writer,
                                     const struct raft_configuration *configuration) KM_CHECKED;

/* Starts a transaction. The next three functions run inside one. */
void km_disk_writer_begin(struct km_disk_writer *writer);

/* Sets the term and the vote (0 for none). */
void km_disk_writer_set_vote(struct km_disk_writer *writer, uint64_t term, uint64_t vote);

/* Appends `n` entries. `first` must be the index after the last entry. */
void km_disk_writer_append(struct km_disk_writer *writer, uint64_t first,
                           const struct raft_entry *entries, unsigned n);

/* Deletes all entries from `index` on, after lowering the watermark. */
void km_disk_writer_truncate(struct km_disk_writer *writer, uint64_t index);

/* Commits the transaction and updates the watermark. If `is_vote` is set, the watermark is also
 * synced. */
void km_disk_writer_commit(struct km_disk_writer *writer, bool is_vote);

/* Starts writing `snapshot`, which must stay valid until the last step. */
void km_disk_writer_put_start(struct km_disk_writer *writer, const struct raft_snapshot *snapshot,
                              unsigned trailing);

/* Writes a few chunks in one transaction. Returns true once the snapshot is complete and has
 * replaced the previous one. */
bool km_disk_writer_put_step(struct km_disk_writer *writer);

/* Starts reading the latest snapshot. */
void km_disk_writer_get_start(struct km_disk_writer *writer);

/* Reads a few chunks. Returns the snapshot, which the caller frees, once it is complete;
 * otherwise NULL. */
struct raft_snapshot *km_disk_writer_get_step(struct km_disk_writer *writer);

/* Deletes some of the rows that a snapshot has made obsolete. is_collecting stays set while more
 * remain. */
void km_disk_writer_collect(struct km_disk_writer *writer);

/* Implements `scrub`. Call it only when is_collecting is false. */
void km_disk_writer_scrub(struct km_disk_writer *writer);

/* Implements `save_peer_watermarks`. A failure is only logged. */
void km_disk_writer_save_peer_watermarks(struct km_disk_writer *writer,
                                         const struct km_peer_watermark *peer_watermarks, size_t n);

/* Checkpoints the database when that is due, and syncs the watermark once a second. Call it
 * between transactions. */
void km_disk_writer_maintain(struct km_disk_writer *writer);

/* Returns the free space minus the size of another snapshot, in KiB, capped at 65535. */
unsigned short km_disk_writer_capacity(const struct km_disk_writer *writer);
