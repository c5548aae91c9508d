/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the policy's `rate_limits` and three built-in limits. A call is counted before it is
 * executed, so that concurrent calls cannot exceed a limit together. Runs on the call's thread.
 */
#include "server/service/governance/rate_limit.h"

#include "common/policy/action.h"
#include "common/policy/selector.h"
#include "common/util/clock.h"
#include "common/util/duration.h"
#include "server/service/call/audit.h"
#include "server/service/call/call.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"

#include <inttypes.h>

#define DAY_MS (UINT64_C(24) * 3600 * 1000)

/* Of an identity that the rules allow nothing. */
#define UNAUTHORIZED_REQUESTS_PER_DAY 100

/* Of an operator, while only emergency commands are accepted. */
#define EMERGENCY_REQUESTS_PER_DAY 30

/* Urgent requests of an identity that has used up the share of the audit log. */
#define REQUESTS_BEYOND_SHARE_PER_DAY 200

/* No limit may keep the officers from correcting the policy. */
static bool is_exempt(const struct km_call *call, const struct km_query *query)
{
    return km_call_is_officer(call) &&
           (query->action == KM_ACTION_POLICY || query->action == KM_ACTION_INSPECT);
}

/* True for a request that adds to the audit log although it needs no action, such as a login,
 * a registration or the use of a session key. */
static bool is_audited_without_query(const struct km_call *call)
{
    return call->parsed.is_audited && call->access.n_queries == 0 &&
           call->identity->role != KM_ROLE_SERVER;
}

static bool applies_to(const struct km_rate_limit *limit, const struct km_call *call)
{
    /* Officers need registrations and approvals to correct the policy. */
    if (is_audited_without_query(call) && call->identity->role != KM_ROLE_OFFICER) {
        struct km_query query = km_call_query(call, KM_ACTION_NONE, NULL);

        return limit->selector.actions == KM_ACTIONS_ALL &&
               km_selector_matches_any_action(&limit->selector, &query);
    }

    for (size_t i = 0; i < call->access.n_queries; i++)
        if (!is_exempt(call, &call->access.queries[i]) &&
            km_selector_matches(&limit->selector, &call->access.queries[i]))
            return true;
    return false;
}

static struct km_rate rate_of(const struct km_rate_limit *limit, const struct km_call *call)
{
    return (struct km_rate){call->identity->who, limit->id, limit->count, limit->period_ms};
}

static enum km_flow refuse(struct km_call *call, const char *rule, struct km_error *error)
{
    const struct km_decision decision = {
        .rv = CKR_FUNCTION_FAILED, .rule = rule, .is_by_policy = true};

    call->service->n_rate_limited++;
    return km_call_deny_with(call, &decision, error);
}

static enum km_flow deny(struct km_call *call, const struct km_rate_limit *limit)
{
    struct km_error error = {0};
    char period[KM_DURATION_TEXT_MAX];

    km_error_set(&error,
                 "this identity is over its rate limit of %" PRIu64 " in %s" KM_REMEDY
                 "try again later",
                 limit->count, km_duration_text(limit->period_ms, period));
    return refuse(call, limit->id, &error);
}

static bool sees_a_token(const struct km_call *call)
{
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    size_t n = 0;

    if (km_store_tokens(call->service->store, &tokens, &n) != KM_OK)
        return false;

    for (size_t i = 0; i < n; i++)
        if (km_call_may_in_token(call, KM_OPERATION_TOKEN_SEE, &tokens[i]))
            return true;
    return false;
}

static bool is_allowed_anything(const struct km_call *call)
{
    struct km_query query = km_call_query(call, KM_ACTION_NONE, NULL);
    uint64_t possible = km_role_actions(call->identity->role);

    for (query.action = 0; query.action < KM_ACTION_NONE; query.action++) {
        const struct km_rule *rule = km_policy_find_rule(call->policy, &query);

        if (rule && !rule->forbids && (possible & KM_ACTION_BIT(query.action)))
            return true;
    }

    if ((possible & KM_ACTION_BIT(KM_ACTION_CREATE_TOKEN)) &&
        km_policy_may_create_token(call->policy, call->identity, query.now_ms))
        return true;

    return sees_a_token(call);
}

/* No rule decides on registrations and renewals, but they write to Raft's log and to the audit log.
 * The first ones succeed, so that the request which follows gets a denial that names its action. */
static enum km_flow limit_unauthorized(struct km_call *call)
{
    const struct km_rate rate = {call->identity->who, KM_RULE_DEFAULT,
                                 UNAUTHORIZED_REQUESTS_PER_DAY, DAY_MS};
    const struct km_decision denial = {
        .rv = CKR_ACTION_PROHIBITED,
        .rule = KM_RULE_DEFAULT,
        .reason = "the policy allows this identity nothing",
        .is_by_policy = true,
    };

    if (!is_audited_without_query(call) || call->resolved.has_token)
        return KM_FLOW_CONTINUE;
    if (km_rate_count(call->service->rate_counters, &rate, km_now_ms()) == KM_OK ||
        is_allowed_anything(call))
        return KM_FLOW_CONTINUE;

    return km_call_deny(call, &denial);
}

/* An operator must not use up the space that the officers need to revoke that operator. */
static enum km_flow limit_emergencies(struct km_call *call)
{
    const struct km_rate rate = {call->identity->who, "full disk", EMERGENCY_REQUESTS_PER_DAY,
                                 DAY_MS};
    struct km_error error = {0};

    if (!call->parsed.is_audited || call->identity->role != KM_ROLE_OPERATOR ||
        (call->row->flags & KM_ROW_NO_LEASE))
        return KM_FLOW_CONTINUE;

    bool has_space = km_audit_admits(call->service->audit, KM_AUDIT_ADMINISTRATION, &error);
    if (has_space || km_rate_count(call->service->rate_counters, &rate, km_now_ms()) == KM_OK)
        return KM_FLOW_CONTINUE;

    return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, KM_ERROR_TEXT(&error));
}

enum km_flow km_rate_limit_check_audit_share(struct km_call *call)
{
    const struct km_rate rate = {call->identity->who, "audit share", REQUESTS_BEYOND_SHARE_PER_DAY,
                                 DAY_MS};
    bool proposes_nothing = (call->parsed.use && call->parsed.use->context_pin.len == 0) ||
                            call->parsed.operation == KM_OPERATION_IDENTITY_EXCHANGE;
    bool may_summarize =
        proposes_nothing && !km_call_counts_as_export(call, false /* with_routine */);

    if (!call->parsed.is_audited || call->identity->role == KM_ROLE_SERVER ||
        !km_audit_is_over_share(call->service->audit, call->identity->uri, may_summarize))
        return KM_FLOW_CONTINUE;

    /* An officer must still be able to vote, to revoke an identity and to raise the quota. An
     * application must still be able to start. */
    bool is_urgent =
        km_call_audit_priority(call) == KM_AUDIT_EMERGENCY || (call->row->flags & KM_ROW_URGENT);
    if (is_urgent && km_rate_count(call->service->rate_counters, &rate, km_now_ms()) == KM_OK)
        return KM_FLOW_CONTINUE;

    km_error_set(&call->error, "this identity has written its share of the audit log" KM_REMEDY
                               "try again later, or raise `audit.quota` in the policy");
    return refuse(call, "audit-share", &call->error);
}

enum km_flow km_rate_limit_charge(struct km_call *call)
{
    const struct km_policy *policy = call->policy;

    KM_STEP(limit_unauthorized(call));
    KM_STEP(limit_emergencies(call));
    KM_STEP(km_rate_limit_check_audit_share(call));

    for (; call->access.n_limits_charged < policy->n_rate_limits; call->access.n_limits_charged++) {
        const struct km_rate_limit *limit = &policy->rate_limits[call->access.n_limits_charged];
        struct km_rate rate = rate_of(limit, call);

        if (!applies_to(limit, call))
            continue;

        enum km_err err = km_rate_count(call->service->rate_counters, &rate, km_now_ms());
        if (!err)
            continue;

        km_rate_limit_refund(call);
        if (err == KM_ERR_BUSY)
            return deny(call, limit);

        return km_call_err(call, err, "counting the request");
    }

    return KM_FLOW_CONTINUE;
}

void km_rate_limit_refund(struct km_call *call)
{
    while (call->access.n_limits_charged > 0) {
        const struct km_rate_limit *limit =
            &call->policy->rate_limits[--call->access.n_limits_charged];
        struct km_rate rate = rate_of(limit, call);

        if (applies_to(limit, call))
            km_rate_uncount(call->service->rate_counters, &rate, 1);
    }
}
