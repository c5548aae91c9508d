/* SPDX-License-Identifier: Apache-2.0
 *
 * A disk for tests: a data folder, a loop, and requests that can be waited for. Entries and
 * snapshots are made from their index and term alone, so that whoever reads them back knows what
 * they must be.
 */
#ifndef KM_TESTS_UNIT_DISK_FIXTURE_H
#define KM_TESTS_UNIT_DISK_FIXTURE_H

#include "server/disk/disk_sqlite.h"

#define FIXTURE_CLUSTER "moot"
#define FIXTURE_ID 3
#define FIXTURE_NAME "a3"

struct fixture {
    uv_loop_t loop;
    struct km_disk *disk;
    struct km_disk_state state; /* as loaded */
    struct km_error error;
    uint64_t last, term; /* of the log as submitted */
    unsigned pending;    /* callbacks to come */
    uint64_t acked;      /* last entry whose callback came and that was not truncated */
    uint64_t cut_term;   /* callbacks of entries of earlier terms are for truncated ones */
    void (*on_ack)(struct fixture *fixture, char what, uint64_t index, uint64_t term);
    int ack_fd;
};

/* A fresh folder name below the test's own temporary folder, which is removed at exit. Static
 * storage; at most 64. */
const char *fixture_new_path(void);
/* Makes the folder `to` with a copy of all files of `from`. */
void fixture_copy_to(const char *from, const char *to);
/* The same with a name of its own; it goes with the eighth copy after it. */
const char *fixture_copy(const char *from);
/* Provisions and bootstraps `dir` with three voters. */
void fixture_create(const char *dir);
/* For all that is opened from now on; NULL, as at first: none (km_disk_sqlite_open). */
extern const char *fixture_watermark_dir;
/* Opens and loads; the reason is in fixture->message. After an error nothing is open. */
enum km_err fixture_open(struct fixture *fixture, const char *dir);
/* A new folder, provisioned and open. */
const char *fixture_begin(struct fixture *fixture);
void fixture_close(struct fixture *fixture);
/* Runs the loop until at most `pending` callbacks are missing. */
void fixture_wait(struct fixture *fixture, unsigned pending);
/* Submits n entries after fixture->last in fixture->term, each of about `len` bytes. */
void fixture_append(struct fixture *fixture, unsigned n, size_t len);
void fixture_truncate(struct fixture *fixture, uint64_t index);
/* Submits a snapshot of `len` bytes in two buffers; trailing 0 installs it. */
void fixture_put(struct fixture *fixture, uint64_t index, uint64_t term, size_t len,
                 unsigned trailing);
/* Reads the newest snapshot and waits. The caller frees it with fixture_snapshot_free. */
struct raft_snapshot *fixture_get(struct fixture *fixture);
void fixture_snapshot_free(struct raft_snapshot *snapshot);
/* Is this what fixture_append / fixture_put wrote? */
bool fixture_entry_is_expected(uint64_t index, const struct raft_entry *entry);
bool fixture_snapshot_is_expected(const struct raft_snapshot *snapshot);
/* SHA-256 over everything that was loaded, in hex. */
void fixture_digest(const struct km_disk_state *state, char ret[65]);
uint64_t fixture_random(void);
/* The seed of fixture_random: KM_TEST_SEED or the time; printed by the first call. */

#endif
