/* SPDX-License-Identifier: Apache-2.0
 *
 * The only access to libraft's private state.
 *
 * raft.h exposes the fields of struct raft, but libraft does not promise to keep their layout or
 * meaning. All other files treat struct raft as opaque and use either libraft's functions or the
 * accessors below; tests/source/libraft-internals checks this. Before configure.ac accepts another
 * libraft version, review these accessors and docs/internals/workarounds.md, and run
 * `tests/run simulator`.
 *
 * Thread: the event loop. Returned pointers are valid until the next call into libraft.
 */
#pragma once

#include <raft.h>
#include <stdbool.h>

/* Allocates a zeroed instance for raft_init, or returns NULL. Release it with free(). */
struct raft *km_raft_new(void);

/* Set and get the pointer that is reserved for libraft's user. Set it after raft_init. */
void km_raft_set_user_data(struct raft *raft, void *data);
void *km_raft_user_data(const struct raft *raft);

/* Returns the instance that `io` was passed to in raft_init. */
struct raft *km_raft_of_io(const struct raft_io *io);

/* --- membership --- */

/* Returns the server with this id, or NULL if `configuration` has none. The result points into
 * `configuration`, and is valid until that changes. */
struct raft_server *km_raft_find_server(const struct raft_configuration *configuration, raft_id id);

/* Returns the latest configuration, which may be uncommitted. */
const struct raft_configuration *km_raft_configuration(const struct raft *raft);

/* Return the last committed configuration, and the index of its entry (0 if there is none). */
const struct raft_configuration *km_raft_committed_configuration(const struct raft *raft);
raft_index km_raft_committed_configuration_index(const struct raft *raft);

/* Returns the index of the uncommitted configuration entry, or 0 if there is none. */
raft_index km_raft_uncommitted_configuration_index(const struct raft *raft);

/* Returns this server's role in the latest configuration, or RAFT_SPARE if it is not listed. */
int km_raft_own_role(const struct raft *raft);

/* Overwrites that role in memory only, without a log entry. Does nothing if the server is not
 * listed. The caller must restore the role before libraft's next tick. */
void km_raft_set_own_role(struct raft *raft, int role);

/* Drops libraft's reference to a request that it refused. raft_assign keeps a dangling one when it
 * fails late. */
void km_raft_forget_change(struct raft *raft, const struct raft_change *request);

/* Returns true while a raft_transfer request is outstanding. */
bool km_raft_has_transfer_request(const struct raft *raft);

/* --- log and snapshot --- */

/* Return the index and term of the last entry that the latest snapshot covers, or 0. */
raft_index km_raft_snapshot_index(const struct raft *raft);
raft_term km_raft_snapshot_term(const struct raft *raft);

/* Returns the index of the last entry that compaction has removed from the log, or 0. */
raft_index km_raft_compacted_index(const struct raft *raft);

/* Returns the term of the entry at `index`, or 0 if that is neither in the log nor the last one of
 * the snapshot. */
raft_term km_raft_term_of(const struct raft *raft, raft_index index);

/* Returns true while a snapshot from the leader is being written to disk. */
bool km_raft_is_installing_snapshot(const struct raft *raft);

/* --- elections --- */

/* Returns the configured election timeout, before randomization. */
unsigned km_raft_election_timeout_ms(const struct raft *raft);

/* Returns when the election timer was last reset, by the clock of raft_io's `time`. */
raft_time km_raft_election_timer_start_ms(const struct raft *raft);

/* Replaces the randomized election timeout of a follower or candidate. libraft draws a new one when
 * it resets the timer. */
void km_raft_set_randomized_timeout(struct raft *raft, unsigned timeout_ms);

/* Returns true if this server is a candidate in the pre-vote phase. */
bool km_raft_is_in_pre_vote(const struct raft *raft);

/* Returns true if this server is a follower of `leader`. */
bool km_raft_is_following(const struct raft *raft, raft_id leader);

/* Makes a follower forget its leader, so that it considers vote requests again. */
void km_raft_forget_leader(struct raft *raft);

/* --- requests --- */

/* Returns the log index that libraft assigned to a command. */
raft_index km_raft_apply_index(const struct raft_apply *request);

/* Runs the callbacks of all completed requests. libraft queues them, but only its own libuv back
 * end empties that queue. Do not call this from inside a libraft callback. */
void km_raft_run_completions(struct raft *raft);
