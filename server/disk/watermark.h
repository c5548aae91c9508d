/* SPDX-License-Identifier: Apache-2.0
 *
 * The durability watermark: a small file ("mark") that records the term, vote and last entry
 * that the database must contain. SQLite treats a damaged frame of its write-ahead log as the
 * end of that log, and silently discards what follows. The server refuses to start if the
 * database is behind the watermark.
 *
 * A copy is kept outside the data directory. It is unaffected when that directory is restored
 * from an older backup, and so reveals the restore.
 *
 * Invariant: the watermark never exceeds the durable state. Write it after a commit, and lower
 * it before a transaction that removes entries.
 *
 * Only one thread may use a watermark at a time. Functions that write set errno when they fail;
 * the caller then terminates the process.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_WATERMARK_FILE "mark"
#define KM_DISK_INSTANCE_LEN 16

/* The cause that messages give when the database is behind the watermark. */
#define KM_WATERMARK_DATA_LOST "recent writes were lost or the file is an old copy"

struct km_watermark_state {
    uint8_t instance[KM_DISK_INSTANCE_LEN];
    uint64_t term;
    uint64_t vote;

    /* The index and term of the last durable entry, which may be covered by the snapshot. An
     * index of 0 requires nothing. */
    uint64_t last;
    uint64_t last_term;
};

struct km_watermark {
    int fd, copy_fd; /* -1 if not open */
    uint64_t sequence;
    struct km_watermark_state state;
    bool is_dirty;     /* written since the last sync */
    bool is_from_copy; /* `state` came from the external copy, which was newer */
    bool is_damaged;   /* one slot was invalid at startup, so the other is used */
};

/* Creates and syncs the file in `dir_fd`, where it must not exist yet. Errors: KM_ERR_IO. */
enum km_err km_watermark_create(int dir_fd, const struct km_watermark_state *state) KM_CHECKED;

/* Opens the watermark and reads the newest valid slot, also considering the copy in `copy_dir`. If
 * that is NULL, no copy is kept. With `creates_copy`, a missing copy and its directory are created.
 * Failing to open the copy is not an error, but leaves copy_fd at -1 and sets errno. Errors:
 * KM_ERR_CORRUPT (missing, or no valid slot), KM_ERR_VERSION, KM_ERR_IO. */
enum km_err km_watermark_open(int dir_fd, const char *copy_dir, bool creates_copy,
                              struct km_watermark *ret, struct km_error *error) KM_CHECKED;

/* Writes `state` over the older slot, and syncs it if `is_synced` is set. Errors: KM_ERR_IO. */
enum km_err km_watermark_write(struct km_watermark *watermark,
                               const struct km_watermark_state *state, bool is_synced) KM_CHECKED;

/* Lowers the last entry, and writes and syncs both slots so that neither keeps the higher value.
 * Errors: KM_ERR_IO. */
enum km_err km_watermark_lower(struct km_watermark *watermark, uint64_t last,
                               uint64_t last_term) KM_CHECKED;

/* Makes the last write durable. Errors: KM_ERR_IO. */
enum km_err km_watermark_sync(struct km_watermark *watermark) KM_CHECKED;

/* Returns a static name, for messages, of the file that `state` was read from. */
const char *km_watermark_name(const struct km_watermark *watermark);

/* Checks the database's instance id, term and vote against the watermark. The caller checks the
 * entries. Errors: KM_ERR_CORRUPT. */
enum km_err km_watermark_check_vote(const struct km_watermark *watermark,
                                    const uint8_t instance[KM_DISK_INSTANCE_LEN], uint64_t term,
                                    uint64_t vote, struct km_error *error) KM_CHECKED;

/* Closes the files that are open. */
void km_watermark_close(struct km_watermark *watermark);
