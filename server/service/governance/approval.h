/* SPDX-License-Identifier: Apache-2.0
 *
 * The pipeline's stage for m-of-n approval (docs/reference/approvals.md).
 */
#ifndef KM_SERVICE_GOVERNANCE_APPROVAL_H
#define KM_SERVICE_GOVERNANCE_APPROVAL_H

#include "server/service/call/flow.h"

#include <stdint.h>

/* Returns KM_FLOW_CONTINUE if the authorized call needs no approval, or after one has been marked
 * as used in the log. Otherwise it records a request for approval, and refuses the call with that
 * request's id. It blocks only if an approval is needed, and may then return
 * KM_FLOW_NEEDS_BLOCKING. */
enum km_flow km_approval_require(struct km_call *call);

/* Adds an approval's id to the call's audit records, or replaces the one that they have. Errors:
 * out of memory. */
enum km_flow km_call_audit_approval(struct km_call *call, uint64_t id);

#endif
