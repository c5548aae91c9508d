/* SPDX-License-Identifier: Apache-2.0
 *
 * The policy's `rate_limits`. Each server counts the requests that it executes itself.
 */
#pragma once

#include "server/service/call/op_table.h"

/* Counts an authorized call once against each limit that it matches. Errors, after which it counts
 * against none: CKR_FUNCTION_FAILED, with the limit as the rule that denied; CKR_ACTION_PROHIBITED
 * if the rules allow the identity nothing and it has made many requests that need no action;
 * RETRY_OTHER if an operator has made many requests while the audit log has no space. */
enum km_flow km_rate_limit_charge(struct km_call *call);

/* Undoes km_rate_limit_charge, if that was called, for a call that will start or be sent again. */
void km_rate_limit_refund(struct km_call *call);

/* Refuses an audited call of an identity that has used up its share of the audit log. This is a
 * part of km_rate_limit_charge. Errors: CKR_FUNCTION_FAILED. */
enum km_flow km_rate_limit_check_audit_share(struct km_call *call);
