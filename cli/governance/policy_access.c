/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds out what a policy lets one identity see and do, with the servers' code. Main thread.
 */
#include "cli/governance/policy_access.h"

#include "cli/governance/policy_file.h"
#include "common/policy/action.h"
#include "common/policy/check.h"
#include "common/policy/selector.h"
#include "common/util/log.h"

#include <string.h>

/* What an identity may do in one token, or with one class of its objects. The sets have
 * KM_ACTION_BIT values. */
struct access {
    const char *hidden_by; /* a rule's id, or NULL */
    uint64_t allowed;
    uint64_t with_approval;
    uint64_t by_source;
};

/* --- single queries --- */

const char *policy_find_owner(const Kmw__TokenListReply *tokens, const char *label)
{
    for (size_t i = 0; i < tokens->n_tokens; i++)
        if (strcmp(tokens->tokens[i]->label, label) == 0)
            return tokens->tokens[i]->owner;
    return "";
}

const char *policy_find_hiding_rule(const struct km_policy *policy, struct km_query query)
{
    struct km_query for_token = query;

    /* The servers look for the token first. */
    for_token.class = NULL;
    const struct km_rule *rule = km_policy_find_visibility_rule(policy, &for_token);
    if (rule && !rule->forbids)
        rule = km_policy_find_visibility_rule(policy, &query);

    if (!rule)
        return KM_RULE_DEFAULT;
    return rule->forbids ? rule->id : NULL;
}

/* A query with KM_ACTION_NONE asks whether the token or object is visible. */
static bool is_denied(const struct km_policy *policy, struct km_query query)
{
    if (query.action == KM_ACTION_NONE)
        return policy_find_hiding_rule(policy, query) != NULL;
    return km_policy_evaluate(policy, &query).outcome == KM_VERDICT_DENY;
}

static bool names_caller(const struct km_selector *selector, const struct km_query *query)
{
    return km_condition_holds(KM_CONDITION_WHO, selector, query) &&
           km_condition_holds(KM_CONDITION_EXCEPT, selector, query);
}

/* True if an end of `network` gets another decision than an address outside all networks. */
static bool changes_decision(const struct km_policy *policy, struct km_query query,
                             const struct km_network *network)
{
    bool is_denied_outside = is_denied(policy, query);
    uint8_t address[KM_ADDRESS_LEN];

    memcpy(address, network->address, sizeof(address));
    query.address = address;
    if (is_denied(policy, query) != is_denied_outside)
        return true;

    /* Another rule may cover the start of the network, so also try its last address. */
    for (unsigned bit = network->prefix_bits; bit < 8 * KM_ADDRESS_LEN; bit++)
        address[bit / 8] |= (uint8_t)(0x80 >> (bit % 8));
    return is_denied(policy, query) != is_denied_outside;
}

bool policy_depends_on_source(const struct km_policy *policy, struct km_query query)
{
    for (size_t i = 0; i < policy->n_rules && !query.address; i++) {
        const struct km_selector *selector = &policy->rules[i].selector;

        for (size_t j = 0; j < selector->n_networks && names_caller(selector, &query); j++)
            if (changes_decision(policy, query, &selector->networks[j]))
                return true;
    }

    return false;
}

/* Like policy_find_hiding_rule, but returns NULL if some source address makes it visible. */
static const char *find_certain_hiding_rule(const struct km_policy *policy, struct km_query query)
{
    query.action = KM_ACTION_NONE;
    return policy_depends_on_source(policy, query) ? NULL : policy_find_hiding_rule(policy, query);
}

void policy_warn_of_hidden_token(struct km_client *client, const char *who, const char *label)
{
    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    Kmw__PolicyGet get = KMW__POLICY_GET__INIT;
    Kmw__Request request = km_request_of(&list.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *tokens = NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;

    if (cluster_try_call(client, &request, &tokens, NULL) != KM_OK)
        return;

    const char *owner = policy_find_owner(tokens->token_list, label);
    request = km_request_of(&get.base);
    if (owner[0] == '\0' || cluster_try_call(client, &request, &reply, NULL) != KM_OK)
        return;

    const ProtobufCBinaryData text = reply->policy->text;
    if (km_policy_load((const char *)text.data, text.len, &policy, NULL) != KM_OK)
        return;

    const struct km_query query = {
        .who = who,
        .token = label,
        .is_owner = strcmp(owner, who) == 0,
        .is_anywhere = true,
        .is_anytime = true,
    };
    if (!km_policy_find_visibility_rule(policy, &query))
        km_log(KM_LOG_WARN,
               "no rule allows %s anything in token '%s', so it will not see that token; add a "
               "rule to the policy",
               who, label);
}

/* --- the tables --- */

static struct access find_access(const struct km_policy *policy, struct km_query query)
{
    struct access access = {.hidden_by = find_certain_hiding_rule(policy, query)};
    uint64_t actions = KM_ACTIONS_ON_OBJECT;

    if (!query.class)
        actions = KM_ACTIONS_ON_TOKEN & ~KM_ACTION_BIT(KM_ACTION_CREATE_TOKEN);

    for (query.action = 0; query.action < KM_N_ACTIONS && !access.hidden_by; query.action++) {
        uint64_t bit = KM_ACTION_BIT(query.action);
        if (!(actions & bit))
            continue;

        enum km_verdict_kind outcome = km_policy_evaluate(policy, &query).outcome;
        if (policy_depends_on_source(policy, query))
            access.by_source |= bit;
        else if (outcome == KM_VERDICT_ALLOW)
            access.allowed |= bit;
        else if (outcome == KM_VERDICT_APPROVAL)
            access.with_approval |= bit;
    }

    return access;
}

static void add_access_row(struct cli_table *table, struct access access,
                           const Kmw__TokenInfo *token, const char *scope, const char *class)
{
    char actions[KM_ACTIONS_TEXT_SIZE];

    cli_table_cell(table, "%s", token->label);
    cli_table_cell(table, "%s", token->owner);
    cli_table_cell(table, "%s%s", scope, class);
    cli_table_cell(table, "%s", access.hidden_by ? access.hidden_by : "");
    cli_table_cell(table, "%s", km_actions_text(access.allowed, actions));
    cli_table_cell(table, "%s", km_actions_text(access.with_approval, actions));
    cli_table_cell(table, "%s", km_actions_text(access.by_source, actions));
}

static void add_token_rows(struct cli_table *table, const struct km_policy *policy,
                           struct km_query query, const char *shut_out_by,
                           const Kmw__TokenInfo *token)
{
    query.token = token->label;
    query.is_owner = strcmp(token->owner, query.who) == 0;

    struct access access = {.hidden_by = shut_out_by};
    if (!shut_out_by)
        access = find_access(policy, query);
    if (!access.hidden_by || query.is_owner)
        add_access_row(table, access, token, "token", "");
    if (access.hidden_by)
        return;

    query.class = "";
    add_access_row(table, find_access(policy, query), token, "no class", "");

    for (size_t i = 0; i < policy->n_classes; i++) {
        query.class = policy->classes[i].name;
        if (km_class_covers_token(&policy->classes[i], token->label))
            add_access_row(table, find_access(policy, query), token, "class ", query.class);
    }
}

static void add_rule_row(struct cli_table *table, const struct km_rule *rule)
{
    const struct km_selector *selector = &rule->selector;
    char actions[KM_ACTIONS_TEXT_SIZE] = "all";
    char *conditions[KM_N_CONDITIONS];
    size_t n = 0;

    if (selector->actions == KM_ACTIONS_ALL && !rule->forbids)
        strcpy(actions, "all relay");
    else if (selector->actions != (rule->forbids ? KM_ACTIONS_ALL : KM_ACTIONS_ALLOWED_BY_ALL))
        km_actions_text(selector->actions, actions);

    if (selector->is_owner_only)
        conditions[n++] = "owner_only";
    if (selector->n_networks > 0)
        conditions[n++] = "from";
    if (selector->hours.is_set)
        conditions[n++] = "hours";
    if (selector->until_ms != 0)
        conditions[n++] = "until";

    cli_table_cell(table, "%s", rule->id);
    cli_table_number(table, rule->position.line);
    cli_table_cell(table, "%s", rule->forbids ? "forbid" : "allow");
    cli_table_cell(table, "%s", actions);
    cli_table_list(table, " ", (char *const *)selector->tokens.items, selector->tokens.n);
    cli_table_list(table, " ", (char *const *)selector->classes.items, selector->classes.n);
    cli_table_list(table, " ", conditions, n);
}

void policy_print_access(const struct km_policy *policy, struct km_query query,
                         const char *shut_out_by, const Kmw__TokenListReply *tokens)
{
    static const struct cli_column rule_columns[] = {
        {"RULE", "rule"},
        {"LINE", "line"},
        {"EFFECT", "effect"},
        {"ACTIONS", "actions"},
        {"TOKENS", "tokens"},
        {"CLASSES", "classes"},
        {"CONDITIONS", "conditions"},
        {0},
    };
    static const struct cli_column access_columns[] = {
        {"TOKEN", "token"},
        {"OWNER", "owner"},
        {"SCOPE", "scope"},
        {"HIDDEN BY", "hidden_by"},
        {"ALLOWED", "allowed"},
        {"WITH APPROVAL", "with_approval"},
        {"FROM SOME ADDRESSES", "by_source"},
        {0},
    };
    struct cli_table *rules = cli_table_new("rules", rule_columns, cli_options.is_json);
    struct cli_table *access = cli_table_new("access", access_columns, cli_options.is_json);

    for (size_t i = 0; i < policy->n_rules; i++)
        if (names_caller(&policy->rules[i].selector, &query))
            add_rule_row(rules, &policy->rules[i]);
    for (size_t i = 0; i < tokens->n_tokens; i++)
        add_token_rows(access, policy, query, shut_out_by, tokens->tokens[i]);

    printf("Rules that name %s:\n", query.who);
    cli_table_print(rules);
    printf("\nTokens that it owns or sees:\n");
    cli_table_print(access);

    cli_table_free(rules);
    cli_table_free(access);
}
