/* SPDX-License-Identifier: Apache-2.0
 *
 * Local use is an optimization that the application has not asked for. So it is offered only if
 * the policy allows both the export and the use, and if neither of them would need an approval,
 * raise an alert or escape a rate limit. Runs on the call's thread.
 */
#include "server/service/objects/local_use.h"

#include "common/policy/action.h"
#include "server/service/call/call.h"
#include "server/service/state/state_private.h"

static bool names_action(const struct km_selector *selector)
{
    return selector->actions != KM_ACTIONS_ALL;
}

static bool alert_watches(const struct km_alert_rule *alert, const struct km_query *query)
{
    if (!km_selector_matches(&alert->selector, query))
        return false;

    switch (alert->kind) {
    case KM_ALERT_EXPORT:
        return query->action == KM_ACTION_EXPORT && !query->is_routine;
    case KM_ALERT_FAILED_DECRYPTIONS:
        return query->action == KM_ACTION_DECRYPT;
    default:
        return names_action(&alert->selector);
    }
}

/* True if an approval, a rate limit or an alert is about this access in particular. */
static bool is_supervised(const struct km_policy *policy, const struct km_query *query)
{
    for (size_t i = 0; i < policy->n_approvals; i++)
        if (km_approval_rule_matches(&policy->approvals[i], query))
            return true;

    for (size_t i = 0; i < policy->n_rate_limits; i++) {
        const struct km_selector *selector = &policy->rate_limits[i].selector;

        if (names_action(selector) && km_selector_matches(selector, query))
            return true;
    }

    for (size_t i = 0; i < policy->n_alerts; i++)
        if (alert_watches(&policy->alerts[i], query))
            return true;

    return false;
}

/* True if the policy allows `operation` and does not supervise it. `mech` is NULL for an export. */
static bool is_unrestricted(const struct km_call *call, const struct km_policy_object *key,
                            enum km_operation_type operation, const struct km_mech *mech)
{
    static const Kmw__Mechanism no_param = KMW__MECHANISM__INIT;
    struct km_policy_request request = {
        .operation = operation,
        .mech = mech,
        .param = mech ? &no_param : NULL,
        .key = key,
    };
    struct km_effects effects;

    km_call_complete_request(call, &request);
    km_effects_init(&effects, &request, NULL /* arena */);
    km_effects_add_operation(&effects);
    request.effects = &effects;

    struct km_decision decision = km_call_decide(call, &request);
    if (decision.rv != CKR_OK || decision.needs_pin)
        return false;

    uint64_t now_ms = km_replica_time_ms(call->service->replica);
    for (size_t i = 0; i < effects.n; i++) {
        struct km_query queries[KM_QUERIES_PER_EFFECT];
        size_t n = km_effect_queries(call->policy, &request, &effects.items[i], now_ms, queries);

        for (size_t j = 0; j < n; j++)
            if (is_supervised(call->policy, &queries[j]))
                return false;
    }

    return true;
}

bool km_may_export_freely(const struct km_call *call, const struct km_policy_object *object)
{
    return is_unrestricted(call, object, KM_OPERATION_OBJECT_EXPORT, NULL);
}

Kmw__LocalUse km_local_use_decide(const struct km_call *call, uint64_t type)
{
    const Kml__Metadata *key = call->resolved.keys[KM_KEY_MAIN]->policy_object.metadata;
    const struct km_mech *mech = km_mech(type);
    Kmw__LocalUse use = KMW__LOCAL_USE__INIT;

    if (!mech || !(mech->flags & CKF_ENCRYPT))
        return use;
    if (!key->is_session || key->class_ != CKO_SECRET_KEY || call->resolved.token.is_strict)
        return use;
    const struct km_policy_object *object = &call->resolved.keys[KM_KEY_MAIN]->policy_object;
    if (!km_may_export_freely(call, object))
        return use;

    use.may_encrypt = is_unrestricted(call, object, KM_OPERATION_ENCRYPT, mech);
    use.may_decrypt = is_unrestricted(call, object, KM_OPERATION_DECRYPT, mech);
    if (use.may_encrypt || use.may_decrypt)
        use.lifetime_ms =
            (uint32_t)km_policy_token_settings(call->policy, call->resolved.token.label)
                .local_use_ms;

    return use;
}
