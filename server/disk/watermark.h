/* SPDX-License-Identifier: Apache-2.0
 *
 * The mark: what the database must at least contain. SQLite takes a damaged frame of its
 * write-ahead log for the log's end and opens cleanly without what followed; a start that finds
 * less than the mark remembers is refused (design D7).
 *
 * Invariant: the mark never claims what is not durable. So it is written after a commit, and
 * lowered before a transaction that takes something away.
 *
 * A copy of it lies outside the data folder. It stays where it is when an older copy of that folder
 * is put back, which then contains less than the mark remembers.
 *
 * Thread: one at a time. Functions that write set errno; the caller stops the process.
 */
#ifndef KM_DISK_WATERMARK_H
#define KM_DISK_WATERMARK_H

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_WATERMARK_FILE "mark"
#define KM_DISK_INSTANCE_LEN 16

struct km_watermark_state {
    uint8_t instance[KM_DISK_INSTANCE_LEN];
    uint64_t term, vote;
    uint64_t last, last_term; /* the last entry that is durable, or the last that the snapshot
                                 stands for; 0: no claim */
};

struct km_watermark {
    int fd, copy_fd; /* -1: none */
    uint64_t sequence;
    struct km_watermark_state state;
    bool is_dirty;     /* written since the last sync */
    bool is_from_copy; /* `state` was read there, since it is newer */
    bool is_damaged;   /* found one slot unreadable at the start; harmless, the other one is used */
};

/* Makes the file in `dir_fd` (it must not exist) with both slots, synced. Errors: KM_ERR_IO with
 * errno. */
enum km_err km_watermark_create(int dir_fd, const struct km_watermark_state *state) KM_CHECKED;

/* Reads the newest readable slot, of the copy in the folder `outside`, too, which is made if it is
 * missing. NULL: no copy is kept; outside_fd is -1 with errno if that failed, which costs no more
 * than what the copy is good for. Errors, with the reason in `error`: KM_ERR_CORRUPT (missing, cut,
 * no slot readable), KM_ERR_VERSION, KM_ERR_IO. */
enum km_err km_watermark_open(int dir_fd, const char *copy_dir, struct km_watermark *ret,
                              struct km_error *error) KM_CHECKED;

/* Writes `state` to the slot that does not hold the newest one; with `is_synced` it is durable
 * afterwards. Errors: KM_ERR_IO. */
enum km_err km_watermark_write(struct km_watermark *watermark,
                               const struct km_watermark_state *state, bool is_synced) KM_CHECKED;

/* Takes back a claim: both slots are written and durable, so that neither remembers more. Errors:
 * KM_ERR_IO. */
enum km_err km_watermark_lower(struct km_watermark *watermark, uint64_t last,
                               uint64_t last_term) KM_CHECKED;

/* Makes what was written durable. Errors: KM_ERR_IO. */
enum km_err km_watermark_sync(struct km_watermark *watermark) KM_CHECKED;

/* For messages: which of the two `state` was read from. */
const char *km_watermark_name(const struct km_watermark *watermark);

/* Compares what the database says with the mark. Errors: KM_ERR_CORRUPT with the reason. Entries
 * are compared by the caller. */
enum km_err km_watermark_check_vote(const struct km_watermark *watermark,
                                    const uint8_t instance[KM_DISK_INSTANCE_LEN], uint64_t term,
                                    uint64_t vote, struct km_error *error) KM_CHECKED;

void km_watermark_close(struct km_watermark *watermark);

#endif
