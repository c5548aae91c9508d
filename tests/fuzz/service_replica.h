/* SPDX-License-Identifier: Apache-2.0
 *
 * A real one-server replica whose disk, clock and event loop are simulated. The loop runs on the
 * thread that wakes it, so a proposal is committed before the proposer begins to wait.
 */
#pragma once

#include "server/raft/replica.h"

/* The state that a replica starts from; all zeros for a new cluster. */
struct snapshot {
    uint8_t *data;
    size_t len;
    uint64_t index;
};

/* Resets the clock and starts the replica as leader. Borrows the empty `store` and `snapshot`. */
struct km_replica *replica_start(struct km_store *store, const struct snapshot *snapshot);
/* Stops and frees the replica. Aborts unless its log replays into a new store with the same digest
 * and a snapshot of the result can be restored. */
void replica_stop(void);

/* Runs the event loop until it is idle. */
void replica_run(void);
/* Advances the clock by `ms`, fires the replica's timer and runs the event loop. */
void replica_advance(uint64_t ms);
/* The simulated time in milliseconds since 1970. */
uint64_t replica_utc_ms(void);
/* True if the calling thread is inside the event loop. */
bool replica_is_running(void);
