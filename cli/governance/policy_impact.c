/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds who would lose what under a new policy. It decides the recorded requests under both
 * policies. Reads have no records and logs have gaps, so it also compares each identity's rights.
 * Main thread.
 */
#include "cli/governance/policy_usage.h"

#include "common/policy/action.h"
#include "common/policy/check.h"
#include "common/policy/syntax.h"
#include "common/policy/workload.h"
#include "common/util/clock.h"

#include <string.h>

#define WEEK_MS (KM_HOURS_PER_WEEK * UINT64_C(3600000))
#define UNSEEN "/_unseen_" /* stands for the administrators that have made no request yet */

struct impact {
    const struct km_policy *in_force;
    const struct km_policy *proposed;
    json_t *losses; /* identity: token or "": rule: KM_ACTION_BIT values */
};

static bool is_application(const char *who)
{
    return km_has_role(who, KM_ROLE_CLIENT) || km_is_kmip_client(who);
}

/* Returns the id of the rule that stops the query, or NULL. */
static const char *find_obstacle(const struct km_policy *policy, struct km_query query)
{
    const struct km_rule *rule;

    if (query.action == KM_ACTION_NONE) { /* asks whether the token is visible */
        rule = km_policy_find_visibility_rule(policy, &query);
        if (!rule)
            return KM_RULE_DEFAULT;
    } else if (query.is_implied) { /* needs no allow rule */
        rule = km_policy_find_rule(policy, &query);
    } else {
        struct km_verdict verdict = km_policy_evaluate(policy, &query);

        /* A person can wait for an approval, but an application fails. */
        if (verdict.outcome == KM_VERDICT_APPROVAL && is_application(query.who))
            return verdict.approval->id;
        return verdict.outcome == KM_VERDICT_DENY ? verdict.rule_id : NULL;
    }

    return rule && rule->forbids ? rule->id : NULL;
}

/* Like find_obstacle, for a query whose address and time are unknown. */
static const char *find_lasting_obstacle(const struct km_policy *policy, struct km_query query)
{
    if (!find_obstacle(policy, query))
        return NULL;

    query.is_anywhere = query.is_anytime = true;
    return find_obstacle(policy, query);
}

static void add_loss(struct impact *impact, struct km_query query, const char *rule)
{
    json_t *tokens = usage_child(impact->losses, query.who);

    usage_add_actions(usage_child(tokens, query.token ? query.token : ""), rule,
                      KM_ACTION_BIT(query.action));
}

/* A usage_fn. */
static void compare_request(void *arg, struct km_query query, const json_t *object)
{
    struct impact *impact = arg;
    uint64_t now_ms = km_utc_ms();

    /* Keep the time of the week for `hours`. Try it before and after the present, for `until`. */
    if (query.now_ms < now_ms)
        query.now_ms += (now_ms - query.now_ms) / WEEK_MS * WEEK_MS;

    for (int week = 0; week < 2; week++, query.now_ms += WEEK_MS) {
        const char *rule =
            find_obstacle(impact->proposed, usage_classify(impact->proposed, query, object));

        if (rule &&
            !find_obstacle(impact->in_force, usage_classify(impact->in_force, query, object)))
            add_loss(impact, query, rule);
    }
}

/* Returns true if the right is lost. */
static bool compare_right(struct impact *impact, struct km_query query)
{
    const char *rule = find_lasting_obstacle(impact->proposed, query);

    if (!rule || find_lasting_obstacle(impact->in_force, query))
        return false;

    add_loss(impact, query, rule);
    return true;
}

/* A pattern matches itself, so it stands for its tokens, including future ones. */
static void compare_named_tokens(struct impact *impact, const struct km_policy *policy,
                                 struct km_query query)
{
    for (size_t i = 0; i < policy->n_rules; i++) {
        const struct km_selector *selector = &policy->rules[i].selector;

        if (!km_patterns_match(&selector->who, query.who))
            continue;

        for (size_t k = 0; k < selector->tokens.n; k++) {
            query.token = selector->tokens.items[k];
            compare_right(impact, query);
        }
    }
}

/* Administrators need their rights for rare events, so each one counts. */
static void compare_administrator(struct impact *impact, const char *who)
{
    for (enum km_action action = 0; action < KM_N_ACTIONS; action++) {
        struct km_query query = {.who = who, .action = action, .now_ms = km_utc_ms()};

        if (KM_ACTION_BIT(action) & (KM_ACTIONS_ON_OBJECT | KM_ACTIONS_ON_TOKEN))
            query.token = "";
        if (km_query_complete(&query, NULL) != KM_OK)
            continue;

        /* A right that remains in general may still be lost in the tokens that rules name. */
        bool is_lost = compare_right(impact, query);
        if (is_lost || !query.token)
            continue;

        compare_named_tokens(impact, impact->in_force, query);
        compare_named_tokens(impact, impact->proposed, query);
    }
}

/* Finds a client that would lose a token of its own, all its tokens, or its certificates. */
static void compare_client(struct impact *impact, const char *who, json_t *tokens)
{
    const struct km_query everything = {.who = who, .action = KM_ACTION_NONE};
    const char *rule = NULL;
    bool keeps_token = false;
    const char *id;
    json_t *token;

    json_object_foreach(tokens, id, token)
    {
        struct km_query query = usage_token_query(who, token);

        if (query.is_owner)
            compare_right(impact, query);
        if (!keeps_token && !find_lasting_obstacle(impact->in_force, query)) {
            rule = find_lasting_obstacle(impact->proposed, query);
            keeps_token = !rule;
        }
    }

    if (rule && !json_object_get(impact->losses, who))
        add_loss(impact, everything, rule);
    if (km_policy_has_workloads(impact->in_force, who) &&
        !km_policy_has_workloads(impact->proposed, who))
        add_loss(impact, everything, "issuers");
}

static void print_loss(const char *who, const char *token, const char *rule, uint64_t actions)
{
    char text[KM_ACTIONS_TEXT_SIZE];
    char name[KM_WHO_MAX];
    enum km_role role = KM_ROLE_CLIENT;
    bool is_total = (km_parse_who(who, &role) && actions == km_role_actions(role)) ||
                    (actions & KM_ACTION_BIT(KM_ACTION_NONE));

    if (strcmp(strchr(who, '/'), UNSEEN) == 0) {
        snprintf(name, sizeof(name), "any new or unseen %.*s", (int)strcspn(who, "/"), who);
        who = name;
    }

    km_actions_text(actions, text);
    km_result_append("losses", "identity=%s token=%s actions=%s all=%d rule=%s", who, token, text,
                     is_total, rule);
    km_print_hanging(stderr, 4, "  %s loses %s%s%s (%s)\n", who, is_total ? "all access" : text,
                     *token ? " in token " : "", token, rule);
}

static void print_losses(const json_t *unsorted)
{
    json_auto_t *losses = usage_sorted(unsorted);
    const char *who, *token, *rule;
    json_t *tokens, *rules, *actions;

    json_object_foreach(losses, who, tokens)
    {
        json_object_foreach(tokens, token, rules)
        {
            json_object_foreach(rules, rule, actions)
            {
                print_loss(who, token, rule, (uint64_t)json_integer_value(actions));
            }
        }
    }
}

bool policy_print_impact(const struct km_policy *in_force, const struct km_policy *proposed,
                         uint64_t since_ms, bool is_weaker)
{
    struct impact impact = {in_force, proposed, json_object()};
    struct usage usage = {
        .in_force = in_force,
        .since_ms = since_ms ? since_ms : km_utc_ms() - WEEK_MS,
        .is_quick = since_ms == 0,
        .receive = compare_request,
        .arg = &impact,
    };
    char first[KM_TIME_SIZE];
    const char *who;
    json_t *is_valid;

    usage_read(&usage);
    compare_administrator(&impact, "officer" UNSEEN);
    compare_administrator(&impact, "operator" UNSEEN);
    compare_administrator(&impact, "auditor" UNSEEN);

    json_object_foreach(usage.identities, who, is_valid)
    {
        if (json_is_true(is_valid) && is_application(who))
            compare_client(&impact, who, usage.tokens);
        else if (json_is_true(is_valid))
            compare_administrator(&impact, who);
    }

    bool has_losses = json_object_size(impact.losses) > 0;

    cli_json_print(json_pack("{s:[]}", "losses"));
    km_result_set("records_since=%s incomplete=%s", km_format_time(usage.first_ms, first),
                  usage.gap);
    if (has_losses)
        fputs("Warning: this policy takes access away:\n", stderr);
    print_losses(impact.losses);

    if (usage.gap)
        km_print(stderr, "Warning: not all losses may be known: %s.\n", usage.gap);
    else if (!has_losses && !is_weaker)
        km_print(stderr, "The new rules take away nothing that was used since %s.\n", first);

    json_decref(impact.losses);
    usage_fini(&usage);
    return has_losses || usage.gap;
}
