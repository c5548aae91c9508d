/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy explain: decides a hypothetical request with the servers' code, and shows why the
 * rules that come close do not match. Without an action, it lists an identity's access. Main
 * thread.
 */
#include "cli/client/key.h"
#include "cli/governance/policy_access.h"
#include "cli/governance/policy_file.h"
#include "cli/pki/identity.h"
#include "common/program/client/context.h"

#include "common/policy/action.h"
#include "common/policy/check.h"
#include "common/policy/selector.h"
#include "common/policy/syntax.h"
#include "common/policy/workload.h"
#include "common/util/clock.h"
#include "common/util/duration.h"
#include "common/util/log.h"

#include <inttypes.h>
#include <string.h>

#define NEAR_RULES_MAX 10
#define CAUSES_SIZE 512

struct arguments {
    const char *action;
    const char *from;
    const char *at;
    const char *file;
    const char *key;

    struct km_query query;
    const Kmw__KeyInfo *found_key; /* for `key`, or NULL */
    uint8_t address[KM_ADDRESS_LEN];
};

struct explanation {
    struct km_verdict verdict;
    const char *hidden_by;   /* the rule for which the servers do not find the token or key */
    const Kmw__KeyInfo *key; /* NULL without --key */
    bool depends_on_source;
    json_t *near;    /* the rules that do not decide, although one might expect them to */
    json_t *further; /* the effects of some such requests that change the decision */
};

/* --- the query --- */

static const Kmw__TokenListReply *fetch_tokens(void)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;

    return cluster_call_or_exit(&body.base)->token_list;
}

/* Exits if there is no such token. One that is only planned needs --owner or --file. */
static void look_up_owner(struct km_query *query)
{
    const char *owner = cluster_require_token(cluster_connect(), query->token)->owner;

    if (owner[0] == '\0')
        km_log(KM_LOG_WARN, "found no owner of token '%s'; if it is %s, add --owner", query->token,
               query->who);
    query->is_owner = strcmp(owner, query->who) == 0;
}

/* Asks the cluster for the class and state of --key. */
static enum cli_exit look_up_key(struct arguments *arguments)
{
    struct key_selector selector = {.label = arguments->key};
    struct km_query *query = &arguments->query;

    if (query->class)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--key finds the key's class" KM_REMEDY "leave out --class");

    context_require_token();
    query->token = cli_options.token;
    arguments->found_key = key_require_one(login_connect(), &selector);
    query->class = arguments->found_key->key_class;
    return CLI_OK;
}

static enum cli_exit complete_query(struct arguments *arguments)
{
    struct km_query *query = &arguments->query;
    struct km_error error = {0};
    enum km_role role;

    if (!km_parse_who(query->who, &role))
        return KM_LOG_FAILURE(
            CLI_USAGE, "invalid caller '%s': expected ROLE/NAME, such as client/web-1", query->who);
    if (role == KM_ROLE_SERVER)
        return KM_LOG_FAILURE(CLI_USAGE, "servers are not subject to the rules" KM_REMEDY
                                         "name another caller");
    if (arguments->action && !km_parse_action(arguments->action, &query->action))
        return KM_LOG_FAILURE(
            CLI_USAGE, "--action: expected one action, such as sign or create-token" KM_REMEDY
                       "docs/reference/policy.md lists them");

    if (arguments->from && !km_parse_address(arguments->from, arguments->address))
        return KM_LOG_FAILURE(CLI_USAGE, "--source: expected one address, such as 192.0.2.7");
    if (arguments->from)
        query->address = arguments->address;

    query->now_ms = km_utc_ms();
    if (!cli_parse_time("at", arguments->at, &query->now_ms))
        return CLI_USAGE;

    if (!arguments->action && (query->token || query->class || query->is_owner || arguments->key))
        return KM_LOG_FAILURE(CLI_USAGE, "--token, --key, --owner and --class need --action");
    if (!arguments->action)
        return CLI_OK;

    if (arguments->key)
        KM_TRY(look_up_key(arguments));

    if (km_query_complete(query, &error) != KM_OK)
        return cli_fail(CLI_USAGE, &error);

    bool is_offline = arguments->file && !arguments->key;
    if (query->token && !query->is_owner && query->action != KM_ACTION_CREATE_TOKEN && !is_offline)
        look_up_owner(query);
    return CLI_OK;
}

/* Returns NULL if the policy has no such class. `name` may be NULL. */
static const struct km_key_class *find_class(const struct km_policy *policy, const char *name)
{
    for (size_t i = 0; name && i < policy->n_classes; i++)
        if (strcmp(policy->classes[i].name, name) == 0)
            return &policy->classes[i];
    return NULL;
}

/* Keys keep a class that the policy no longer has, so this is not an error. */
static void warn_of_unknown_class(const struct km_policy *policy, const char *class)
{
    if (class && class[0] != '\0' && !find_class(policy, class))
        km_log(KM_LOG_WARN, "the policy has no class %s; check the spelling", class);
}

/* --- identities that are shut out --- */

static bool is_shut_out(const char *state)
{
    return strcmp(state, "suspended") == 0 || strcmp(state, "revoked") == 0;
}

/* A workload has the state of its issuers, unless one of them still admits it. */
static const char *fetch_state(const struct km_policy *policy, const char *who)
{
    const char *state = identity_fetch_state(who);
    char issuer[KM_WHO_MAX];

    if (state[0] != '\0' || !km_has_role(who, KM_ROLE_CLIENT))
        return state;

    for (size_t i = 0; i < policy->n_issuers; i++) {
        for (size_t k = 0; k < policy->issuers[i].n_rules; k++) {
            if (strcmp(policy->issuers[i].rules[k].client, strchr(who, '/') + 1) != 0)
                continue;

            snprintf(issuer, sizeof(issuer), "issuer/%s", policy->issuers[i].name);
            state = identity_fetch_state(issuer);
            if (!is_shut_out(state))
                return state;
        }
    }

    return state;
}

/* Returns the denial that precedes all rules, whose `rule_id` is NULL if there is none. */
static struct km_verdict fetch_denial(const struct km_policy *policy, const char *who)
{
    Kmw__AlertList body = KMW__ALERT_LIST__INIT;
    struct km_verdict denial = {.outcome = KM_VERDICT_DENY};
    const char *state = fetch_state(policy, who);

    if (is_shut_out(state)) {
        denial.rule_id = state;
        denial.cause = "the identity or its issuer is shut out; see `keymoot identity list`";
        return denial;
    }

    const Kmw__AlertListReply *list = cluster_call_or_exit(&body.base)->alert_list;
    for (size_t i = 0; i < list->n_alerts && !denial.rule_id; i++) {
        if (list->alerts[i]->blocks && strcmp(list->alerts[i]->who, who) == 0) {
            denial.rule_id = list->alerts[i]->rule;
            denial.cause = "an alert has blocked the identity; see `keymoot alerts list`";
        }
    }

    return denial;
}

/* --- rules that come close --- */

static void append(json_t *rows, json_t *row)
{
    km_check_allocation(json_array_append_new(rows, row) == 0);
}

static const char *cause_of(enum km_condition condition, const struct km_query *query)
{
    static const char *const causes[KM_N_CONDITIONS] = {
        [KM_CONDITION_ACTION] = "it is for other actions",
        [KM_CONDITION_OWNER] = "it is only for the token's owner (see --owner)",
        [KM_CONDITION_UNTIL] = "it has expired",
        [KM_CONDITION_TOKEN] = "it is for other tokens",
        [KM_CONDITION_CLASS] = "it is for other classes",
        [KM_CONDITION_WHO] = "it is for other identities",
        [KM_CONDITION_EXCEPT] = "it excepts this identity",
        [KM_CONDITION_FROM] = "it is for other networks",
        [KM_CONDITION_HOURS] = "it is for other hours",
    };

    if (condition == KM_CONDITION_FROM && !query->address)
        return "it needs a source address (see --source)";
    if (condition == KM_CONDITION_CLASS && query->class && query->class[0] == '\0')
        return "it needs a class (see --class)";
    return causes[condition];
}

/* Returns the number of conditions that do not hold, and describes them. */
static unsigned compare_rule(const struct km_rule *rule, const struct km_query *query,
                             char ret[CAUSES_SIZE])
{
    unsigned n = 0;

    snprintf(ret, CAUSES_SIZE, "it matches, but is overridden");
    for (enum km_condition each = 0; each < KM_N_CONDITIONS; each++) {
        size_t len = n > 0 ? strlen(ret) : 0;

        if (!km_condition_holds(each, &rule->selector, query))
            snprintf(ret + len, CAUSES_SIZE - len, "%s%s", n++ > 0 ? "; " : "",
                     cause_of(each, query));
    }

    return n;
}

/* Adds the rules that could reverse the decision, among those whose `who` includes the caller or
 * among the others. Each names caller and action, or fails only one condition. */
static void add_near_rules(const struct km_policy *policy, const struct km_query *query,
                           bool names_caller, struct explanation *explanation)
{
    bool is_denied = explanation->verdict.outcome == KM_VERDICT_DENY;
    char causes[CAUSES_SIZE];

    for (size_t i = 0; i < policy->n_rules && json_array_size(explanation->near) < NEAR_RULES_MAX;
         i++) {
        const struct km_rule *rule = &policy->rules[i];
        bool could_reverse = is_denied ? !rule->forbids : rule->forbids;
        bool has_caller = km_condition_holds(KM_CONDITION_WHO, &rule->selector, query);

        if (!could_reverse || has_caller != names_caller)
            continue;
        if (!(km_who_actions(&rule->selector.who) & KM_ACTION_BIT(query->action)))
            continue;

        bool names_action = km_condition_holds(KM_CONDITION_ACTION, &rule->selector, query);
        unsigned n_unmet = compare_rule(rule, query, causes);
        if ((names_caller && names_action) || (is_denied && n_unmet == 1))
            append(explanation->near, json_pack("{s:s, s:i, s:s}", "rule", rule->id, "line",
                                                (int)rule->position.line, "cause", causes));
    }
}

/* Adds the further effects that would make the decision stricter. */
static void add_further_effects(const struct km_policy *policy, const struct km_query *query,
                                struct explanation *explanation)
{
    for (const struct km_further_effect *each = km_further_effects; each->actions; each++) {
        struct km_verdict verdict = km_policy_evaluate_with(policy, query, each);

        if (verdict.outcome != explanation->verdict.outcome)
            append(explanation->further,
                   json_pack("{s:s, s:s, s:s, s:s}", "action", km_action_name(each->action),
                             "condition", each->condition, "decision",
                             km_verdict_names[verdict.outcome], "rule",
                             verdict.approval ? verdict.approval->id : verdict.rule_id));
    }
}

/* The servers look for the token and the key before they ask the rules about the action. */
static const char *find_hiding_rule(const struct km_policy *policy, struct km_query query)
{
    if (!query.token || query.action == KM_ACTION_CREATE_TOKEN)
        return NULL;

    if (query.action == KM_ACTION_CREATE || query.action == KM_ACTION_IMPORT)
        query.class = NULL;
    return policy_find_hiding_rule(policy, query);
}

static void explain(const struct km_policy *policy, const struct km_query *query,
                    struct explanation *explanation)
{
    const struct km_key_class *class = find_class(policy, query->class);

    explanation->verdict = km_policy_evaluate(policy, query);
    if (explanation->verdict.outcome != KM_VERDICT_DENY && query->action == KM_ACTION_IMPORT &&
        class && class->require.is_generated)
        explanation->verdict.cause = "but for no key, because the class requires generated keys";

    explanation->hidden_by = find_hiding_rule(policy, *query);
    explanation->depends_on_source = policy_depends_on_source(policy, *query);
    add_further_effects(policy, query, explanation);
    if (strcmp(explanation->verdict.rule_id, KM_RULE_ROLE) == 0 ||
        strcmp(explanation->verdict.rule_id, KM_RULE_DESTRUCTION) == 0)
        return;

    add_near_rules(policy, query, true /* names_caller */, explanation);
    if (json_array_size(explanation->near) == 0)
        add_near_rules(policy, query, false /* names_caller */, explanation);
}

/* The servers have decided what the key's state leaves, as they do for a request. */
static bool state_allows(const Kmw__KeyInfo *key, enum km_action action)
{
    if (key->state == KMW__KEY_STATE__KEY_ACTIVE)
        return true;
    if (action == KM_ACTION_EXPORT)
        return key->may_export;
    if (action == KM_ACTION_VERIFY)
        return key->may_verify;
    if (KM_ACTIONS_USE & KM_ACTION_BIT(action))
        return key->may_process && !km_action_protects(action);
    return true;
}

static void apply_key_state(const Kmw__KeyInfo *key, enum km_action action,
                            struct explanation *explanation)
{
    explanation->key = key;
    if (state_allows(key, action))
        return;

    /* No rule, approval or address would let the request succeed. */
    explanation->depends_on_source = false;
    json_array_clear(explanation->further);
    if (explanation->verdict.outcome == KM_VERDICT_DENY)
        return;

    json_array_clear(explanation->near);
    explanation->verdict = (struct km_verdict){
        .outcome = KM_VERDICT_DENY,
        .rule_id = "key-state",
        .cause = "the key's state forbids this, whatever the policy allows; see `keymoot key show`",
    };
}

/* --- output; the parser has refused all text that is not printable --- */

/* A table of one cell formats the state as in the lists. */
static void print_key_state(const Kmw__KeyInfo *key)
{
    static const struct cli_column columns[] = {{NULL, "state"}, {0}};
    struct cli_table *table = cli_table_new("", columns, true /* is_json */);

    key_state_cell(table, key);
    printf("Key state: %s\n", km_json_text(json_array_get(cli_table_get_json(table), 0), "state"));
    cli_table_free(table);
}

static void print_approval(const struct km_policy *policy, const struct km_approval_rule *rule)
{
    char within[KM_DURATION_TEXT_MAX];

    printf("Approval:  %s (line %u): within %s, by %u of", rule->id, rule->position.line,
           km_duration_text(rule->within_ms, within), rule->need);

    for (size_t i = 0; i < policy->n_approvers; i++)
        if (km_patterns_match(&rule->by, policy->approvers[i].who))
            printf(" %s", policy->approvers[i].who);
    putchar('\n');
}

static void print_further_effects(const json_t *rows)
{
    if (json_array_size(rows) > 0)
        printf("\nThe decision differs if the request also counts as (see "
               "docs/reference/policy.md):\n");

    for (size_t i = 0; i < json_array_size(rows); i++) {
        const json_t *row = json_array_get(rows, i);

        printf("  %s %s: %s (%s)\n", km_json_text(row, "action"), km_json_text(row, "condition"),
               km_json_text(row, "decision"), km_json_text(row, "rule"));
    }
}

static void print_text(const struct km_policy *policy, const char *source,
                       const struct explanation *explanation)
{
    const struct km_verdict *verdict = &explanation->verdict;
    char actions[KM_ACTIONS_TEXT_SIZE];

    printf("Policy:    %s\n", source);
    if (explanation->key)
        print_key_state(explanation->key);
    if (strchr(km_actions_text(verdict->actions, actions), ' '))
        printf("Counts as: %s\n", actions);
    printf("Decision:  %s%s\n",
           verdict->approval ? "allow, once approved" : km_verdict_names[verdict->outcome],
           explanation->depends_on_source ? ", except from some addresses (see --source)" : "");

    int column = printf("Rule:      %s", verdict->rule_id);
    if (verdict->rule)
        column += printf(" (line %u)", verdict->rule->position.line);
    if (verdict->cause)
        column += printf(":");
    cli_print_wrapped(column, "\n           ", verdict->cause ? verdict->cause : "");

    if (verdict->rule && verdict->rule->reason)
        printf("Reason:    %s\n", verdict->rule->reason);
    if (explanation->hidden_by)
        printf("Hidden by: %s; to the caller, the token or key does not exist\n",
               explanation->hidden_by);
    if (verdict->approval)
        print_approval(policy, verdict->approval);
    if (verdict->approval && (verdict->actions & KM_ACTION_BIT(KM_ACTION_BACKUP)))
        policy_print_custodians(policy);
    print_further_effects(explanation->further);

    if (json_array_size(explanation->near) > 0)
        printf("\nRules that could %s this request:\n",
               verdict->outcome == KM_VERDICT_DENY ? "allow" : "forbid");
    for (size_t i = 0; i < json_array_size(explanation->near); i++) {
        const json_t *row = json_array_get(explanation->near, i);

        printf("  %s (line %d): %s\n", km_json_text(row, "rule"),
               (int)json_integer_value(json_object_get(row, "line")), km_json_text(row, "cause"));
    }
}

static void print_json(const struct explanation *explanation)
{
    const struct km_verdict *verdict = &explanation->verdict;
    const Kmw__KeyInfo *key = explanation->key;

    /* clang-format off */
    cli_json_print(json_pack("{s:s, s:b, s:s, s:s?, s:s?, s:s?, s:o?, s:s?, s:O, s:O}",
        "decision", km_verdict_names[verdict->outcome],
        "depends_on_source", explanation->depends_on_source,
        "rule", verdict->rule_id,
        "cause", verdict->cause,
        "hidden_by", explanation->hidden_by,
        "key_state", key ? key_state_name(key->state) : NULL,
        "may_process", key ? json_boolean(key->may_process) : NULL,
        "approval", verdict->approval ? verdict->approval->id : NULL,
        "near_rules", explanation->near,
        "further_actions", explanation->further));
    /* clang-format on */
}

static enum cli_exit run(const struct arguments *arguments)
{
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;
    json_auto_t *near = json_array();
    json_auto_t *further = json_array();
    struct explanation explanation = {.near = near, .further = further};
    char version[48] = "";

    if (arguments->file) {
        KM_TRY(policy_file_load(arguments->file, &policy));
    } else {
        const Kmw__PolicyReply *in_force = policy_fetch(POLICY_IN_FORCE);

        snprintf(version, sizeof(version), "version %" PRIu64, in_force->version);
        KM_TRY(policy_load(version, in_force->text, &policy));
        explanation.verdict = fetch_denial(policy, arguments->query.who);
    }

    if (!arguments->action) {
        policy_print_access(policy, arguments->query, explanation.verdict.rule_id, fetch_tokens());
        return CLI_OK;
    }

    warn_of_unknown_class(policy, arguments->query.class);
    if (!explanation.verdict.rule_id) /* the caller is not shut out */
        explain(policy, &arguments->query, &explanation);
    if (arguments->found_key)
        apply_key_state(arguments->found_key, arguments->query.action, &explanation);

    if (cli_options.is_json)
        print_json(&explanation);
    else
        print_text(policy, arguments->file ? arguments->file : version, &explanation);
    return CLI_OK;
}

enum cli_exit cli_policy_explain(void)
{
    struct arguments arguments = {0};
    struct km_query *query = &arguments.query;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &query->who, "ROLE/NAME", .help = "the caller", .is_required = true},
        {"action", KM_OPT_TEXT, &arguments.action, "ACTION",
         .help = "an action of the policy, such as sign (default: list all access)"},
        {"token", KM_OPT_TEXT, &cli_options.token, "LABEL",
         .help = "the token; required for actions on tokens and keys"},
        {"key", KM_OPT_TEXT, &arguments.key, "LABEL",
         .help = "use the class and the present state of this key in the cluster"},
        {"owner", KM_OPT_FLAG, &query->is_owner, NULL,
         .help = "assume that the caller owns the token (default: ask the cluster, unless --file)"},
        {"class", KM_OPT_TEXT, &query->class, "CLASS", .help = "the key's class (default: none)"},
        {"source", KM_OPT_TEXT, &arguments.from, "ADDRESS", .help = "the source address"},
        {"at", KM_OPT_TEXT, &arguments.at, "TIME",
         .help = "a time such as 2027-01-15T18:00:00Z or 2027-01-15T19:00+01:00 (default: now)"},
        {"file", KM_OPT_TEXT, &arguments.file, "FILE",
         .help = "use this policy file instead of the cluster's policy"},
        {0},
    };

    cli_parse(options,
              "The command prints the decision, the deciding rule, any approval that is needed, "
              "further actions that such a request can count as, and why similar rules do not "
              "match. It covers roles, rules, waiting periods, approvals and, without --file, "
              "identities that are shut out, but not algorithms, limits, PINs, or the attributes "
              "of keys. It assumes that a token holds keys of each of its classes. The "
              "exit status is 0 for any decision.\n"
              "Without --action, it lists the rules that name the caller, and what they allow in "
              "each token of the cluster that the caller owns or sees.",
              "client/web-1 --action sign --token web --source 192.0.2.7");
    if (cli_options.is_token_given)
        query->token = cli_options.token;

    KM_TRY(complete_query(&arguments));
    return run(&arguments);
}
