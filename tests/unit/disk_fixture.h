/* SPDX-License-Identifier: Apache-2.0
 *
 * A fixture for the disk tests: a data directory, an event loop, and requests that a test can
 * wait for. The contents of entries and snapshots derive from their index and term, so they can
 * be verified after reading.
 */
#pragma once

#include "server/disk/disk_sqlite.h"

#define FIXTURE_CLUSTER "moot"
#define FIXTURE_ID 3
#define FIXTURE_NAME "a3"

struct fixture {
    uv_loop_t loop;
    struct km_disk *disk;
    struct km_disk_state state; /* as loaded */
    struct km_error error;
    uint64_t last;     /* the last index that was submitted */
    uint64_t term;     /* the term for new entries */
    unsigned pending;  /* outstanding callbacks */
    uint64_t acked;    /* the last acknowledged entry that was not truncated */
    uint64_t cut_term; /* callbacks for earlier terms belong to truncated entries */
    void (*on_ack)(struct fixture *fixture, char what, uint64_t index, uint64_t term);
    int ack_fd;
};

/* Returns an unused path below a temporary directory that is removed at exit. Uses static
 * storage, for at most 64 paths. */
const char *fixture_new_path(void);

/* Creates the directory `to` with a copy of all files in `from`. */
void fixture_copy_to(const char *from, const char *to);

/* Copies `from` to a new path and returns it. Only the last eight copies are kept. */
const char *fixture_copy(const char *from);

/* Provisions and bootstraps `dir` with three voters. */
void fixture_create(const char *dir);

/* The watermark_dir for subsequent opens. Initially NULL. */
extern const char *fixture_watermark_dir;

/* Opens and loads `dir`. After an error, nothing is open and fixture->error has the reason. */
enum km_err fixture_open(struct fixture *fixture, const char *dir);

/* Creates and opens a new directory, and returns its path. */
const char *fixture_begin(struct fixture *fixture);

/* Completes the pending requests and closes the disk. */
void fixture_close(struct fixture *fixture);

/* Runs the loop until at most `pending` callbacks are outstanding. */
void fixture_wait(struct fixture *fixture, unsigned pending);

/* Submits `n` entries of about `len` bytes each, after fixture->last and in fixture->term. */
void fixture_append(struct fixture *fixture, unsigned n, size_t len);

/* Submits the deletion of all entries from `index` on. */
void fixture_truncate(struct fixture *fixture, uint64_t index);

/* Submits a snapshot of `len` bytes in two buffers. A `trailing` of 0 replaces the log. */
void fixture_put(struct fixture *fixture, uint64_t index, uint64_t term, size_t len,
                 unsigned trailing);

/* Reads the latest snapshot. The caller frees it with fixture_snapshot_free. */
struct raft_snapshot *fixture_get(struct fixture *fixture);
void fixture_snapshot_free(struct raft_snapshot *snapshot);

/* Return true if the contents are what fixture_append or fixture_put wrote. */
bool fixture_entry_is_expected(uint64_t index, const struct raft_entry *entry);
bool fixture_snapshot_is_expected(const struct raft_snapshot *snapshot);

/* Computes the SHA-256 of a loaded state, in hex. */
void fixture_digest(const struct km_disk_state *state, char ret[65]);

/* Returns a random number. The seed is KM_TEST_SEED or the time; the first call prints it. */
uint64_t fixture_random(void);
