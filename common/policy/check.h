/* SPDX-License-Identifier: Apache-2.0
 *
 * Evaluates a policy without a request, for its tests and for `keymoot policy check` and
 * `keymoot policy explain`. Any thread.
 */
#pragma once

#include "common/policy/policy.h"

enum km_verdict_kind { KM_VERDICT_DENY, KM_VERDICT_ALLOW, KM_VERDICT_APPROVAL };

/* The word for each outcome, followed by NULL. */
extern const char *const km_verdict_names[];

/* What the servers answer to a query. All pointers are borrowed from the policy. */
struct km_verdict {
    enum km_verdict_kind outcome;
    const char *rule_id;                     /* of `rule`, or KM_RULE_DEFAULT or KM_RULE_ROLE */
    const struct km_rule *rule;              /* or NULL */
    const struct km_approval_rule *approval; /* the first that applies, or NULL */
    const char *cause; /* of a denial that `rule` alone does not explain, or NULL */
    uint64_t actions;  /* KM_ACTION_BIT values of its effects; 0 if its action is denied */
};

/* An effect that only some requests for an action have. */
struct km_further_effect {
    uint64_t actions;  /* KM_ACTION_BIT values of those requests */
    enum km_role role; /* of their callers */
    enum km_action action;
    bool is_implied;       /* as in struct km_query */
    const char *condition; /* which requests have it */
};

/* The further effects that operations declare, followed by a zeroed element. */
extern const struct km_further_effect km_further_effects[];

/* Receives a message of the form "LINE:COLUMN: cause". */
typedef void km_finding_fn(void *context, const struct km_error *finding);

/* Completes a query that a person wrote, so that it is one that a server could make. Errors:
 * KM_ERR_ARG if it lacks a token that the action has, or has a token or class that it has not. */
enum km_err km_query_complete(struct km_query *query, struct km_error *error) KM_CHECKED;

/* Decides a completed query by the role's limits, the rules, waiting periods and approvals. Assumes
 * that a token has objects of every class that it can contain. */
struct km_verdict km_policy_evaluate(const struct km_policy *policy, const struct km_query *query);

/* Like km_policy_evaluate, for a request that also has the effect `further`, if its action and
 * role can have that. */
struct km_verdict km_policy_evaluate_with(const struct km_policy *policy,
                                          const struct km_query *query,
                                          const struct km_further_effect *further);

/* Like km_policy_check, but reports every failure. Returns their number. */
size_t km_policy_report_errors(const struct km_policy *policy, uint64_t now_ms,
                               km_finding_fn *report, void *context);

/* Reports entries that are valid but have no effect at `now_ms`, approvals that one officer can
 * remove, and what the next two functions find. Returns the number of warnings. */
size_t km_policy_report_warnings(const struct km_policy *policy, uint64_t now_ms,
                                 km_finding_fn *report, void *context);

/* True if some operator can take a backup without approval, at some address, daily at 02:00 UTC. */
bool km_policy_allows_unattended_backups(const struct km_policy *policy, uint64_t now_ms);

/* Returns an entry for changes of the policy that needs all its approvers (borrowed), or NULL.
 * `is_revoked`, unless NULL, says which approvers do not count. */
const struct km_approval_rule *km_policy_find_approval_without_spare(const struct km_policy *policy,
                                                                     km_is_revoked_fn *is_revoked,
                                                                     void *arg);

/* Returns the votes that a change of the policy needs, whoever makes it, wherever and whenever. */
unsigned km_policy_votes_for_change(const struct km_policy *policy);

/* Returns the number of entries in `tests`. */
size_t km_policy_count_tests(const struct km_policy *policy);
