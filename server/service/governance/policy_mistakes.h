/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the mistakes by which a policy protects less than it seems to. Runs on threads that may
 * block.
 */
#pragma once

#include "server/service/call/call.h"

/* Refuses a pattern that nearly matches the label of a token or an object. The patterns for objects
 * that `checked` has too are exempt. Errors: KM_ERR_CONF, KM_ERR_NOMEM. */
enum km_err km_call_check_spelling(const struct km_call *call, const struct km_policy *policy,
                                   const struct km_policy *checked,
                                   struct km_error *error) KM_CHECKED;

/* Refuses `call` if the policy in force has such a mistake that feature level 1 accepted: a near
 * match, or a duration that reads as months. */
enum km_flow km_call_check_stored_policy(struct km_call *call);
