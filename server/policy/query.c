/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns the effects of a request into queries, and asks the policy's rules. No state; any thread.
 */
#include "server/policy/rules.h"

#include "common/policy/action.h"
#include "server/policy/key_class.h"

#include <string.h>

/* Returns a query about the request's token, without an object. */
static struct km_query query_of(const struct km_policy_request *request, enum km_action action,
                                uint64_t now_ms)
{
    const struct km_token *token = request->token;

    return (struct km_query){
        .who = request->identity->who,
        .action = action,
        .token = token ? token->label : NULL,
        .is_owner = token && strcmp(token->owner, request->identity->uri) == 0,
        .address = request->identity->address,
        .now_ms = now_ms,
    };
}

/* Servers have the whole state anyway, and must work under every policy. */
static bool is_exempt(const struct km_policy_request *request)
{
    return request->identity->role == KM_ROLE_SERVER;
}

size_t km_effect_queries(const struct km_policy *policy, const struct km_policy_request *request,
                         const struct km_effect *effect, uint64_t now_ms,
                         struct km_query ret[KM_QUERIES_PER_EFFECT])
{
    const Kml__Metadata *object = effect->metadata;
    struct km_query query = query_of(request, effect->action, now_ms);

    if (is_exempt(request) || (object && object->scope == KML__METADATA__SCOPE__TEMPORARY))
        return 0;
    if (effect->action == KM_ACTION_NONE && object) /* the caller need only see the object */
        return 0;

    /* What a derived session key can do was allowed and approved with its derivation. */
    bool is_derived = object && object->scope == KML__METADATA__SCOPE__DERIVED;
    query.is_implied = effect->is_implied || is_derived;
    query.is_routine = effect->is_routine || is_derived;
    query.is_any_class = effect->is_any_class;

    if (object)
        query.class = km_class_name_of(policy, request->token, object);
    else if (effect->is_any_class)
        query.class = "";

    /* Match the new label. A client creates a token for itself, and an officer for a client. */
    if (effect->action == KM_ACTION_CREATE_TOKEN) {
        query.token = request->label;
        query.is_owner |= !request->token && request->identity->role == KM_ROLE_CLIENT;
    }

    return km_query_expand(query, request->identity->role, ret);
}

/* --- decisions --- */

static bool allows(const struct km_rule *rule)
{
    return rule && !rule->forbids;
}

static const char *name_of(const struct km_rule *rule)
{
    return rule ? rule->id : KM_RULE_DEFAULT;
}

static struct km_decision allow_by(const struct km_rule *rule)
{
    return (struct km_decision){.rv = CKR_OK, .rule = rule->id};
}

static struct km_decision deny(const struct km_policy_request *request,
                               const struct km_effect *effect, const struct km_query *query,
                               const struct km_rule *rule)
{
    CK_RV rv = CKR_ACTION_PROHIBITED;

    if (query->action == KM_ACTION_CREATE_TOKEN)
        rv = CKR_ARGUMENTS_BAD; /* of C_InitToken: the label */
    else if (query->action == KM_ACTION_SET_PIN)
        rv = CKR_TOKEN_WRITE_PROTECTED;
    else if (request->target && query->action == KM_ACTION_EXPORT)
        rv = CKR_KEY_NOT_WRAPPABLE;
    else if (query->action == KM_ACTION_EXPORT ||
             (request->mech && (KM_ACTION_BIT(query->action) & KM_ACTIONS_USE)))
        rv = CKR_KEY_FUNCTION_NOT_PERMITTED;

    const char *reason = "the policy denies this identity the action";
    if (query->is_implied && query->action != km_operation_action(request->operation))
        reason =
            "this counts as another action too, and the policy denies this identity the action";
    if (query->is_implied && query->action == KM_ACTION_DESTROY)
        reason = "the change cannot be undone, and the policy denies this identity the action";
    if (request->n_drafts > 0 && query->action == KM_ACTION_EXPORT)
        reason = "this operation can reveal keys, and the policy denies this identity the action";

    struct km_decision denial =
        KM_POLICY_DENY(rv, name_of(rule), reason, km_action_name(query->action));
    denial.advice = effect->advice;
    return denial;
}

/* Decides whether the caller may see the request's token object or, without one, its token. */
static struct km_decision check_visible(const struct km_policy *policy,
                                        const struct km_policy_request *request, uint64_t now_ms)
{
    struct km_query query = query_of(request, KM_ACTION_NONE, now_ms);

    if (request->key && !request->key->metadata->is_session)
        query.class = km_class_name_of(policy, request->token, request->key->metadata);

    const struct km_rule *rule = km_policy_find_visibility_rule(policy, &query);
    if (allows(rule))
        return allow_by(rule);

    struct km_decision denial = KM_POLICY_DENY(CKR_TOKEN_NOT_PRESENT, name_of(rule),
                                               "there is no such token for this identity", NULL);
    if (query.class)
        denial = KM_POLICY_DENY(CKR_ACTION_PROHIBITED, name_of(rule),
                                "the policy allows this identity no action on the object", NULL);

    query.is_anywhere = query.is_anytime = true;
    denial.has_allow_rule = km_policy_find_visibility_rule(policy, &query) != NULL;
    return denial;
}

struct km_decision km_rules_decide(const struct km_policy *policy,
                                   const struct km_policy_request *request, uint64_t now_ms)
{
    const struct km_rule *allowing = NULL;

    if (is_exempt(request))
        return KM_ALLOW;

    for (size_t i = 0; i < request->effects->n; i++) {
        const struct km_effect *effect = &request->effects->items[i];
        struct km_query queries[KM_QUERIES_PER_EFFECT];
        size_t n = km_effect_queries(policy, request, effect, now_ms, queries);

        for (size_t j = 0; j < n; j++) {
            const struct km_rule *rule = km_policy_find_rule(policy, &queries[j]);

            if (!rule && queries[j].is_implied)
                continue;
            if (!allows(rule))
                return deny(request, effect, &queries[j], rule);
            if (!allowing)
                allowing = rule;
        }
    }

    if (allowing)
        return allow_by(allowing);

    return request->token ? check_visible(policy, request, now_ms) : KM_ALLOW;
}

bool km_policy_may_create_token(const struct km_policy *policy, const struct km_identity *identity,
                                uint64_t now_ms)
{
    const struct km_policy_request request = {.identity = identity};
    struct km_query query = query_of(&request, KM_ACTION_CREATE_TOKEN, now_ms);

    /* A pattern matches its own text, so it can stand for the labels that its rule allows. */
    query.is_owner = true;
    query.token = "*";
    if (allows(km_policy_find_rule(policy, &query)))
        return true;

    for (size_t i = 0; i < policy->n_rules; i++) {
        const struct km_selector *selector = &policy->rules[i].selector;

        if (!(selector->actions & KM_ACTION_BIT(KM_ACTION_CREATE_TOKEN)))
            continue;

        for (size_t j = 0; j < selector->tokens.n; j++) {
            query.token = selector->tokens.items[j];
            if (km_selector_matches(selector, &query) &&
                allows(km_policy_find_rule(policy, &query)))
                return true;
        }
    }

    return false;
}
