/* SPDX-License-Identifier: Apache-2.0
 *
 * Identities, the policy and approvals.
 * Private to server/store; see state/state.h for the locking rules.
 */
#pragma once

#include "server/store/state/state.h"
#include "server/store/store_identity.h"

/* --- identity.c --- */

/* As km_store_server_invitation, but the result is borrowed. */
const Kml__ServerInvitation *km_server_invitation_find(const struct km_state *state,
                                                       const Kml__Credential *credential);

/* As km_store_standing. */
enum km_standing km_identity_standing(const struct km_state *state,
                                      const Kml__Credential *credential);

/* Refuses the current command, and returns false, if its actor has been revoked. */
bool km_identity_check_actor(const struct km_state *state, struct km_outcome *ret);

/* Removes the invitations of clients that have not been used. */
void km_identity_withdraw_invitations(struct km_state *state);

/* --- policy.c --- */

/* km_store_policy_version for a caller that holds the lock. */
uint64_t km_state_policy_version(const struct km_state *state);

/* --- approval.c --- */

/* Ends the used approvals that have `target`, so that their changes cannot be repeated. Approvals
 * for objects have the target "". */
void km_approvals_end_used(struct km_state *state, const char *target);
