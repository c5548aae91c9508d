/* SPDX-License-Identifier: Apache-2.0
 *
 * The pipeline's stage for m-of-n approval (docs/reference/approvals.md).
 */
#pragma once

#include "server/service/call/call.h"
#include "server/service/call/op_table.h"
#include "server/store/store_approval.h"

#include <stdint.h>

/* Returns KM_FLOW_CONTINUE if the authorized call needs no approval, or after one has been marked
 * as used in the log. Otherwise it records a request for approval, and refuses the call with that
 * request's id. It blocks only if an approval is needed, and may then return
 * KM_FLOW_NEEDS_BLOCKING. */
enum km_flow km_approval_require(struct km_call *call);

/* Adds an approval's id to the call's audit records, or replaces the one that they have. Errors:
 * out of memory. */
enum km_flow km_call_audit_approval(struct km_call *call, uint64_t id);

/* --- whose votes count, under the call's policy --- */

/* True if `rule` is one of those that `approval` must meet. */
bool km_quorum_applies(const struct km_approval_rule *rule, const Kml__Approval *approval);

/* True if `rule` accepts a vote by `approver` on `approval`. It accepts none by an officer who is
 * revoked, or whom the change would revoke. */
bool km_quorum_includes(const struct km_call *call, const struct km_approval_rule *rule,
                        const struct km_pinned_key *approver, const Kml__Approval *approval);

/* Returns the number of approvers whose votes on `approval` the rule would accept. */
unsigned km_quorum_voters(const struct km_call *call, const struct km_approval_rule *rule,
                          const Kml__Approval *approval);

/* Returns the number of votes that `rule` demands for `approval`. The revocation of an officer
 * needs no more than the other approvers can cast, but the demand is never lowered below two. */
unsigned km_quorum_need(const struct km_call *call, const struct km_approval_rule *rule,
                        const Kml__Approval *approval);

/* True if `approver` has voted for `approval` with the pinned key. */
bool km_quorum_has_vote(const struct km_pinned_key *approver, const Kml__Approval *approval);

/* Returns the number of votes for `approval` that `rule` accepts now. */
unsigned km_quorum_count(const struct km_call *call, const struct km_approval_rule *rule,
                         const Kml__Approval *approval);
