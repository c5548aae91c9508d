/* SPDX-License-Identifier: Apache-2.0
 *
 * The interface to a server's durable Raft state: term, vote, log and snapshot. disk_sqlite.c
 * and the simulator implement it, and server/raft/io.c uses it.
 *
 * Requests take effect and complete in FIFO order. There are two exceptions, so that appends
 * never wait for a large snapshot: a local snapshot (trailing > 0) and snapshot_get may complete
 * after later appends. A failed write is never reported, because libraft cannot recover from
 * one; the implementation logs it and terminates the process.
 *
 * Thread: all operations and callbacks run on the event loop. A callback never runs inside the
 * call that requested it.
 */
#pragma once

#include "common/util/error.h"

#include <raft.h>
#include <stdbool.h>
#include <stdint.h>

typedef void (*km_disk_cb)(void *arg);
typedef void (*km_disk_snapshot_cb)(void *arg, struct raft_snapshot *snapshot);

/* How far a server's durable state has advanced, as that server reported it to its peers. A
 * watermark never decreases, unless the data directory is restored from an older copy. */
struct km_peer_watermark {
    uint64_t id; /* the server */
    raft_term term;
    raft_id vote; /* in that term; 0 if none */

    /* The last durable entry of that term, or 0. Entries of earlier terms do not count, because
     * they may still be truncated. */
    raft_index last;
};

#define KM_PEER_WATERMARKS_MAX 64

/* The state that was loaded from disk, allocated with raft_malloc as raft_io's `load` must
 * return it. */
struct km_disk_state {
    raft_term term;
    raft_id voted_for;
    struct raft_snapshot *snapshot; /* NULL if there is none */
    raft_index start_index;
    struct raft_entry *entries; /* `batch` is NULL; each buf.base is a separate allocation */
    size_t n_entries;
    struct km_peer_watermark peer_watermarks[KM_PEER_WATERMARKS_MAX];
    size_t n_peer_watermarks;
};

struct km_disk;
struct km_disk_ops {
    /* Reads and verifies the whole state, which the caller then owns. After an error
     * (KM_ERR_CORRUPT, KM_ERR_IO, KM_ERR_NOMEM) the server must not vote, lead or serve. */
    enum km_err (*load)(struct km_disk *disk, struct km_disk_state *ret, struct km_error *error);
    /* Writes term 1, no vote, and the configuration as entry 1, in one transaction. Errors:
     * KM_ERR_EXISTS unless the disk is empty. */
    enum km_err (*bootstrap)(struct km_disk *disk, const struct raft_configuration *configuration);
    /* These two are durable when they return. A new term clears the vote; setting the current
     * term again does nothing. */
    void (*set_term)(struct km_disk *disk, raft_term term);
    void (*set_vote)(struct km_disk *disk, raft_id server_id);
    /* Appends `n` entries, the first at index `first`. The array and its payloads must stay
     * valid until `cb`. */
    void (*append)(struct km_disk *disk, raft_index first, const struct raft_entry *entries,
                   unsigned n, km_disk_cb cb, void *arg);
    /* Queues the deletion of all entries from `index` on, and returns immediately. */
    void (*truncate)(struct km_disk *disk, raft_index index);
    /* Stores a snapshot. If `trailing` is positive, the snapshot is local and the entries above
     * snapshot->index - trailing are kept. If it is 0, the snapshot came from the leader and
     * replaces the whole log. */
    void (*snapshot_put)(struct km_disk *disk, unsigned trailing,
                         const struct raft_snapshot *snapshot, km_disk_cb cb, void *arg);
    /* Reads the latest snapshot and passes its ownership to `cb`. The structure, its single
     * buffer and the data are raft_malloc'ed. Never fails. */
    void (*snapshot_get)(struct km_disk *disk, km_disk_snapshot_cb cb, void *arg);
    /* Overwrites, in the background, all remains of the entries and snapshots that completed
     * requests have dropped. An orderly close waits for it. */
    void (*scrub)(struct km_disk *disk);
    /* Replaces the saved watermarks of the other servers, in the background. A failure only
     * loses those watermarks. */
    void (*save_peer_watermarks)(struct km_disk *disk,
                                 const struct km_peer_watermark *peer_watermarks, size_t n);
    /* Returns the free space in KiB, capped at 65535, for raft_io's `capacity`. */
    unsigned short (*capacity)(struct km_disk *disk);
    /* Completes the queued requests and runs their callbacks. Then frees the disk and calls
     * `cb`. */
    void (*close)(struct km_disk *disk, km_disk_cb cb, void *arg);
};

struct km_disk {
    const struct km_disk_ops *ops;
};
