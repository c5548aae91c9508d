/* SPDX-License-Identifier: Apache-2.0
 *
 * The option --wait. cluster_try_call uses it, so a command needs only the flag in commands.def.
 */
#ifndef KM_CLI_CLIENT_APPROVAL_WAIT_H
#define KM_CLI_CLIENT_APPROVAL_WAIT_H

#include "cli/client/cluster.h"

/* Returns the number of further votes that the approval needs at least. */
unsigned approval_votes_missing(const Kmw__ApprovalInfo *approval);

/* Casts the caller's vote for its own approval `id`, if it has one, and waits for the other votes.
 * Returns CLI_OK when the request can be sent again. Reports progress on standard error. */
enum cli_exit approval_wait(struct km_client *client, uint64_t id, struct km_error *error);

/* Tries to reject the caller's own approval `id`. If that fails, the approval expires later. */
void approval_withdraw(struct km_client *client, uint64_t id);

#endif
