/* SPDX-License-Identifier: Apache-2.0
 *
 * The option --wait. cluster_apply_options applies it, so a command needs only the flag in
 * commands.def.
 */
#pragma once

#include "cli/client/cluster.h"

/* The state of --wait in this process. */
extern struct approval_wait {
    int64_t spent_ms;
    bool has_failed; /* the command gave up on an approval */

    /* A command may set this to check after the wait that its change is still safe. */
    enum km_err (*recheck)(struct km_error *error);
} approval_wait;

/* Returns the number of further votes that the approval needs at least. */
unsigned approval_votes_missing(const Kmw__ApprovalInfo *approval);

/* Handles the refusal of `request`, in `error`, for lack of the approval `id`. With --wait, casts
 * the caller's vote, waits for the others, and returns KM_OK when the request can be sent again.
 * `previous` is the approval that was last obtained for this request, or 0. */
enum km_err approval_obtain(struct km_client *client, Kmw__Request *request, uint64_t id,
                            uint64_t previous, struct km_error *error);
