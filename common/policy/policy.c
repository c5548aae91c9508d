/* SPDX-License-Identifier: Apache-2.0
 *
 * The lookups in a parsed policy. They allocate nothing and cannot fail. Any thread.
 */
#include "common/policy/policy_private.h"

#include "common/policy/action.h"
#include "common/policy/selector.h"
#include "common/policy/syntax.h"

#include <stdio.h>
#include <string.h>

#define LOCAL_USE_DEFAULT_MS 1000

const struct km_rule *km_policy_find_rule(const struct km_policy *policy,
                                          const struct km_query *query)
{
    const struct km_policy_private *private = policy->private;
    uint64_t action = KM_ACTION_BIT(query->action);

    const struct km_rule *rule = km_rule_index_find(&private->forbid_index, query, action);
    return rule ? rule : km_rule_index_find(&private->allow_index, query, action);
}

/* Returns a rule that allows at least one of `actions`. Failing that, returns a forbid rule that
 * has overridden an allow rule, or NULL. */
static const struct km_rule *decide_any(const struct km_policy *policy,
                                        const struct km_query *query, uint64_t actions)
{
    const struct km_policy_private *private = policy->private;
    const struct km_rule *forbid = NULL;

    for (;;) {
        const struct km_rule *allow = km_rule_index_find(&private->allow_index, query, actions);
        if (!allow)
            return forbid;

        forbid =
            km_rule_index_find(&private->forbid_index, query, actions & allow->selector.actions);
        if (!forbid)
            return allow;

        /* `forbid` has one of `actions`, so each round removes at least one. The loop therefore
         * ends, at the latest when no action is left for an allow rule to match. */
        actions &= ~forbid->selector.actions;
    }
}

void km_pattern_example(const char *pattern, char ret[KM_INDEX_KEY_MAX])
{
    snprintf(ret, KM_INDEX_KEY_MAX, "%s", pattern);
    for (char *star = ret; (star = strchr(star, '*'));)
        *star = '0';
}

bool km_class_covers_token(const struct km_key_class *class, const char *token)
{
    return class->tokens.n == 0 || km_patterns_match(&class->tokens, token);
}

const struct km_rule *km_policy_find_visibility_rule(const struct km_policy *policy,
                                                     const struct km_query *query)
{
    enum km_role role;

    if (!km_parse_who(query->who, &role))
        return NULL;

    uint64_t possible = km_role_actions(role);
    uint64_t on_object = KM_ACTIONS_ON_OBJECT | KM_ACTION_BIT(KM_ACTION_INSPECT);
    if (query->class)
        return decide_any(policy, query, possible & on_object);

    /* The right to create tokens does not reveal those of others. */
    if (!query->is_owner)
        possible &= ~KM_ACTION_BIT(KM_ACTION_CREATE_TOKEN);

    const struct km_rule *rule =
        decide_any(policy, query, possible & (on_object | KM_ACTIONS_ON_TOKEN));

    /* A rule for a class reveals the tokens in which objects get that class. */
    for (size_t i = 0; i < policy->n_classes && (!rule || rule->forbids); i++) {
        if (!km_class_covers_token(&policy->classes[i], query->token))
            continue;

        struct km_query for_class = *query;
        for_class.class = policy->classes[i].name;

        const struct km_rule *class_rule = decide_any(policy, &for_class, possible & on_object);
        if (class_rule)
            rule = class_rule;
    }

    return rule;
}

size_t km_query_expand(struct km_query query, enum km_role role,
                       struct km_query ret[KM_QUERIES_PER_EFFECT])
{
    ret[0] = query;
    if (!query.class)
        return 1;

    /* Revoking a key is as permanent as erasing it. An officer needs no PIN, and could empty a
     * token instead of deleting it. */
    if (query.action == KM_ACTION_REVOKE || query.action == KM_ACTION_DELETE_TOKEN)
        query.action = KM_ACTION_DESTROY;
    else if (query.action == KM_ACTION_DESTROY && role == KM_ROLE_OFFICER)
        query.action = KM_ACTION_DELETE_TOKEN;
    else if (query.action == KM_ACTION_IMPORT)
        query.action = KM_ACTION_CREATE;
    else
        return 1;

    query.is_implied = true;
    ret[1] = query;
    return 2;
}

bool km_approval_rule_matches(const struct km_approval_rule *entry, const struct km_query *query)
{
    if (query->is_routine || (KM_ACTION_BIT(query->action) & KM_ACTIONS_WITHOUT_APPROVAL))
        return false;
    return km_selector_matches(&entry->selector, query);
}

const struct km_key_class *km_policy_classify(const struct km_policy *policy, const char *token,
                                              const void *label, size_t label_len)
{
    for (size_t i = 0; i < policy->n_classes; i++) {
        const struct km_key_class *class = &policy->classes[i];

        if (km_class_covers_token(class, token) &&
            (class->labels.n == 0 || km_patterns_match_bytes(&class->labels, label, label_len)))
            return class;
    }

    return NULL;
}

struct km_token_settings km_policy_token_settings(const struct km_policy *policy, const char *token)
{
    struct km_token_settings settings = {
        .separation = KM_SEPARATION_LINEAGE,
        .local_use_ms = LOCAL_USE_DEFAULT_MS,
    };

    /* Backward, so that the first entry with a setting decides. */
    for (size_t i = policy->private->n_tokens; i-- > 0;) {
        const struct km_token_rule *entry = &policy->private->tokens[i];

        if (!km_patterns_match(&entry->tokens, token))
            continue;

        if (entry->has_separation)
            settings.separation = entry->settings.separation;
        if (entry->has_backend)
            settings.backend = entry->settings.backend;
        if (entry->settings.login_max_age_ms != 0)
            settings.login_max_age_ms = entry->settings.login_max_age_ms;
        if (entry->settings.raw_use_until_ms != 0)
            settings.raw_use_until_ms = entry->settings.raw_use_until_ms;
        if (entry->has_local_use)
            settings.local_use_ms = entry->settings.local_use_ms;
    }

    return settings;
}

const uint8_t *km_policy_pinned_key(const struct km_policy *policy, const char *who)
{
    for (size_t i = 0; i < policy->n_approvers; i++)
        if (strcmp(policy->approvers[i].who, who) == 0)
            return policy->approvers[i].key;

    return NULL;
}

unsigned km_policy_count_approvers(const struct km_policy *policy,
                                   const struct km_approval_rule *entry,
                                   km_is_revoked_fn *is_revoked, void *arg)
{
    unsigned n = 0;

    for (size_t i = 0; i < policy->n_approvers; i++) {
        const struct km_pinned_key *approver = &policy->approvers[i];

        n += km_patterns_match(&entry->by, approver->who) &&
             !(is_revoked && is_revoked(arg, approver->who, approver->key));
    }

    return n;
}
