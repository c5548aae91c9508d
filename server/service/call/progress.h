/* SPDX-License-Identifier: Apache-2.0
 *
 * Requests that may take minutes (docs/formats/wire.md, "Slow requests"). The client polls with
 * Progress requests. Their replies tell it that the server is alive, and their arrival tells the
 * server that the result is still wanted. Functions that take a call run on that call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* Tracks a decoded call if it has a progress_id and is of a kind that may be slow. */
void km_progress_track(struct km_call *call);

/* Ends the tracking of a call, if any. */
void km_progress_untrack(struct km_call *call);

/* True if the result is no longer wanted: the client has stopped waiting, or a tracked call has
 * reached KM_PROGRESS_MAX_MS or was canceled. Once true, it stays true. */
bool km_call_is_abandoned(const struct km_call *call);

/* True if the call may continue to wait in a queue. Renews the deadline of a tracked call. */
bool km_call_may_wait(struct km_call *call);

/* Marks the end of the back end's work and renews the deadline, so that the remaining steps get
 * their usual time. */
void km_call_end_preparation(struct km_call *call);

/* Call this after a temporary failure. If the preparation was too slow to be repeated on another
 * server, and the client is still waiting, it pauses briefly and returns true, for up to 30 s.
 * Blocks. */
bool km_call_should_retry(struct km_call *call);

/* Waits for this server's lease as long as km_call_should_retry allows. */
void km_call_await_lease(struct km_call *call);

/* Answers the Progress request `poll`, and notes that its call is still wanted. */
enum km_flow km_progress_poll(struct km_call *poll);
