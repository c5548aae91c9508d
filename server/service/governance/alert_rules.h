/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the policy's `alerts` to calls; see docs/reference/alerts.md. No function blocks.
 */
#pragma once

#include "common/util/identity.h"
#include "server/service/call/op_table.h"

/* Refuses the call if an alert blocks its identity. Errors: CKR_ACTION_PROHIBITED, with the alert's
 * rule as the rule that denied. */
enum km_flow km_alerts_check_block(struct km_call *call);

/* Queues the alerts that a finished call raises. */
void km_alerts_observe(struct km_call *call);
