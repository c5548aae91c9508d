/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks of a policy that other operations need. Runs on threads that may block.
 */
#pragma once

#include "server/service/ops/operations.h"

/* Refuses `call` if the policy in force has a mistake that makes it protect less than it seems to,
 * and that feature level 1 accepted: a near match, or a duration that reads as months. */
enum km_flow km_call_check_stored_policy(struct km_call *call);
