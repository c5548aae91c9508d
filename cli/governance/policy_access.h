/* SPDX-License-Identifier: Apache-2.0
 *
 * What a policy lets one identity see and do. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"
#include "common/policy/policy.h"

/* Returns the owner of the token `label` (borrowed), or "" if `tokens` does not tell. */
const char *policy_find_owner(const Kmw__TokenListReply *tokens, const char *label);

/* Returns the id of the rule that hides the token of `query` from its caller or, if the query has a
 * class, the objects of that class (borrowed from `policy`). Returns NULL if they are visible. */
const char *policy_find_hiding_rule(const struct km_policy *policy, struct km_query query);

/* True if `query` has no address, and is denied from some addresses but not from others. For
 * KM_ACTION_NONE, that refers to policy_find_hiding_rule. */
bool policy_depends_on_source(const struct km_policy *policy, struct km_query query);

/* Prints the rules that name the caller of `query`, and what it may do at the query's time and
 * address in those of `tokens` that it owns or sees. `shut_out_by` is the rule that denies it
 * everything, or NULL. */
void policy_print_access(const struct km_policy *policy, struct km_query query,
                         const char *shut_out_by, const Kmw__TokenListReply *tokens);

/* Logs a warning if the policy in force hides the token `label` from `who` at all times and
 * addresses. Does nothing if the command's identity cannot read the policy or the token's owner. */
void policy_warn_of_hidden_token(struct km_client *client, const char *who, const char *label);
