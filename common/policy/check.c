/* SPDX-License-Identifier: Apache-2.0
 *
 * Evaluates hypothetical requests, finds the errors that make a policy unacceptable, such as a
 * failed test, and warns of entries without effect and of risky settings. Any thread.
 */
#include "common/policy/policy_private.h"

#include "common/policy/action.h"
#include "common/policy/syntax.h"
#include "common/policy/workload.h"
#include "common/policy/yaml_tree.h"
#include "common/util/array.h"
#include "common/util/try.h"

#include <stdio.h>
#include <string.h>

const char *const km_verdict_names[] = {[KM_VERDICT_DENY] = "deny",
                                        [KM_VERDICT_ALLOW] = "allow",
                                        [KM_VERDICT_APPROVAL] = "approval",
                                        NULL};

#define BIT(name) KM_ACTION_BIT(KM_ACTION_##name)
#define FURTHER(role, actions, action, is_implied, condition) \
    {actions, KM_ROLE_##role, KM_ACTION_##action, is_implied, condition}
#define BY_MECHANISM "with some mechanisms"

/* What a request can amount to besides its own action. test_effects.py compares this with the
 * actions in the audit records of real requests. */
const struct km_further_effect km_further_effects[] = {
    FURTHER(CLIENT, KM_ACTIONS_USE, SIGN, false, BY_MECHANISM),
    FURTHER(CLIENT, KM_ACTIONS_USE, ENCRYPT, false, BY_MECHANISM),
    FURTHER(CLIENT, KM_ACTIONS_USE, DECRYPT, false, BY_MECHANISM),
    FURTHER(CLIENT, KM_ACTIONS_USE, WRAP, false, BY_MECHANISM),
    FURTHER(CLIENT, KM_ACTIONS_USE, UNWRAP, false, BY_MECHANISM),
    FURTHER(CLIENT, KM_ACTIONS_USE, DERIVE, false, BY_MECHANISM),
    FURTHER(CLIENT, BIT(WRAP), EXPORT, false, "of a wrapped key in the same class"),
    FURTHER(CLIENT, BIT(DERIVE), EXPORT, false, "if the result reveals the base key"),
    FURTHER(CLIENT, BIT(UNWRAP) | BIT(DERIVE), EXPORT, true, "if it can reveal other keys"),
    FURTHER(CLIENT, BIT(UNWRAP) | BIT(DERIVE), IMPORT, false, "if the result is a token key"),
    FURTHER(CLIENT, BIT(MODIFY), DESTROY, true, "if the change cannot be undone"),
    FURTHER(CLIENT, BIT(REVOKE), DESTROY, true, "if it retires a version"),
    FURTHER(CLIENT, BIT(ROTATE), CREATE, false, "if it supplies a secret's value"),
    FURTHER(OFFICER, BIT(ROTATE), CREATE, false, "if it changes a secret's format"),
    FURTHER(OFFICER, BIT(ROTATE), REVOKE, false, "with --compromised"),
    FURTHER(CLIENT, BIT(SET_PIN), RESET_PIN, true, "if C_InitPIN replaces a PIN"),
    FURTHER(OFFICER, BIT(INVITE), POLICY, true, "if it invites an officer or custodian"),
    FURTHER(OPERATOR, BIT(HSM), DESTROY, true, "with hsm retire"),
    {0},
};

/* --- evaluation --- */

enum km_err km_query_complete(struct km_query *query, struct km_error *error)
{
    const char *action = km_action_name(query->action);
    bool has_object = KM_ACTION_BIT(query->action) & KM_ACTIONS_ON_OBJECT;
    bool has_token = has_object || (KM_ACTION_BIT(query->action) & KM_ACTIONS_ON_TOKEN);

    if (has_token && !query->token)
        return km_fail(error, KM_ERR_ARG,
                       "the action %s applies to a token" KM_REMEDY "name the token", action);
    if (!has_token && (query->token || query->is_owner))
        return km_fail(error, KM_ERR_ARG,
                       "the action %s does not apply to a token" KM_REMEDY
                       "leave out token and owner",
                       action);
    if (!has_object && query->class)
        return km_fail(error, KM_ERR_ARG,
                       "the action %s does not apply to a key" KM_REMEDY "leave out the class",
                       action);

    if (has_object && !query->class)
        query->class = "";

    /* A client creates a token for itself, and an officer for a client. */
    enum km_role role;
    if (query->action == KM_ACTION_CREATE_TOKEN)
        query->is_owner = km_parse_who(query->who, &role) && role == KM_ROLE_CLIENT;
    return KM_OK;
}

static bool is_token_hidden(const struct km_policy *policy, const struct km_query *query)
{
    struct km_query for_token = *query;

    for_token.class = NULL;
    const struct km_rule *rule = km_policy_find_visibility_rule(policy, &for_token);
    return !rule || rule->forbids;
}

static struct km_verdict deny(const char *rule_id, const struct km_rule *rule, const char *cause)
{
    return (struct km_verdict){.rule_id = rule_id, .rule = rule, .cause = cause};
}

/* Returns why the waiting period of the query's class rules it out, or NULL. */
static const char *skips_wait(const struct km_policy *policy, const struct km_query *query,
                              enum km_role role)
{
    /* A KMIP key can still be revoked. km_further_effects covers a retirement. */
    if (query->action == KM_ACTION_REVOKE)
        return NULL;

    for (size_t i = 0; i < policy->n_classes && query->class; i++)
        if (strcmp(policy->classes[i].name, query->class) == 0 &&
            policy->classes[i].destruction_wait_ms > 0)
            return km_action_skips_wait(query->action, query->is_implied, role);

    return NULL;
}

/* Adds one effect to an allowing verdict, which may turn it into a denial. */
static void add_effect(const struct km_policy *policy, struct km_query effect, enum km_role role,
                       struct km_verdict *verdict)
{
    struct km_query queries[KM_QUERIES_PER_EFFECT];
    size_t n = km_query_expand(effect, role, queries);
    const char *wait_refusal = skips_wait(policy, &effect, role);

    for (size_t i = 0; i < n && verdict->outcome != KM_VERDICT_DENY; i++) {
        const struct km_rule *rule = km_policy_find_rule(policy, &queries[i]);
        uint64_t actions = verdict->actions | KM_ACTION_BIT(queries[i].action);

        for (size_t j = 0; j < policy->n_approvals && !verdict->approval; j++)
            if (km_approval_rule_matches(&policy->approvals[j], &queries[i]))
                verdict->approval = &policy->approvals[j];

        if (rule && rule->forbids)
            *verdict = deny(rule->id, rule, "it forbids what the request amounts to");
        else if (!rule && !queries[i].is_implied)
            *verdict = deny(KM_RULE_DEFAULT, NULL, "no rule allows what the request amounts to");
        else if (wait_refusal && i == n - 1) /* only if no rule has denied the effect */
            *verdict = deny(KM_RULE_DESTRUCTION, NULL, wait_refusal);
        else if (verdict->approval)
            verdict->outcome = KM_VERDICT_APPROVAL;
        verdict->actions = actions;
    }
}

/* Deleting a token affects every class that the token can contain. */
static void add_contents(const struct km_policy *policy, struct km_query effect, enum km_role role,
                         struct km_verdict *verdict)
{
    effect.is_implied = true;
    effect.class = "";
    add_effect(policy, effect, role, verdict);

    for (size_t i = 0; i < policy->n_classes; i++) {
        effect.class = policy->classes[i].name;
        if (km_class_covers_token(&policy->classes[i], effect.token))
            add_effect(policy, effect, role, verdict);
    }
}

struct km_verdict km_policy_evaluate(const struct km_policy *policy, const struct km_query *query)
{
    enum km_role role;

    if (!km_parse_who(query->who, &role) || !(km_role_actions(role) & KM_ACTION_BIT(query->action)))
        return deny(KM_RULE_ROLE, NULL, "this role can never perform the action");

    const struct km_rule *rule = km_policy_find_rule(policy, query);
    if (!rule)
        return deny(KM_RULE_DEFAULT, NULL, "no rule allows the request");
    if (rule->forbids)
        return deny(rule->id, rule, NULL);

    /* A token that is yet to be created need not be visible. */
    if (query->token && query->action != KM_ACTION_CREATE_TOKEN && is_token_hidden(policy, query))
        return deny(KM_RULE_DEFAULT, NULL,
                    "the class is not for this token, so the token is hidden");

    struct km_verdict verdict = {.outcome = KM_VERDICT_ALLOW, .rule_id = rule->id, .rule = rule};

    add_effect(policy, *query, role, &verdict);
    if (query->action == KM_ACTION_DELETE_TOKEN)
        add_contents(policy, *query, role, &verdict);

    return verdict;
}

struct km_verdict km_policy_evaluate_with(const struct km_policy *policy,
                                          const struct km_query *query,
                                          const struct km_further_effect *further)
{
    struct km_verdict verdict = km_policy_evaluate(policy, query);
    struct km_query effect = *query;
    enum km_role role;

    effect.action = further->action;
    effect.is_implied = further->is_implied;
    if ((further->actions & KM_ACTION_BIT(query->action)) && km_parse_who(query->who, &role) &&
        role == further->role)
        add_effect(policy, effect, role, &verdict);

    return verdict;
}

/* --- errors --- */

struct findings {
    km_finding_fn *report;
    void *context;
    struct km_error last; /* what the last check has written */
    size_t n;
};

static void report_if_failed(struct findings *findings, enum km_err err)
{
    if (err) {
        findings->report(findings->context, &findings->last);
        findings->n++;
    }
}

static enum km_err run_test(const struct km_policy *policy, const struct km_policy_test *test,
                            uint64_t now_ms, struct km_error *error)
{
    struct km_query query = test->query;

    if (query.now_ms == 0) /* the test has no `at` */
        query.now_ms = now_ms;

    struct km_verdict verdict = km_policy_evaluate(policy, &query);
    bool is_expected_rule = !test->rule || strcmp(test->rule, verdict.rule_id) == 0 ||
                            (verdict.approval && strcmp(test->rule, verdict.approval->id) == 0);
    if (verdict.outcome == test->expected && is_expected_rule)
        return KM_OK;

    return km_fail_at(error, test->position,
                      "test failed: %s %s: expected %s%s%s, got %s by rule %s" KM_REMEDY
                      "correct the rules or the test (keymoot policy explain gives details)",
                      query.who, km_action_name(query.action), km_verdict_names[test->expected],
                      test->rule ? " by rule " : "", test->rule ? test->rule : "",
                      km_verdict_names[verdict.outcome],
                      verdict.approval ? verdict.approval->id : verdict.rule_id);
}

size_t km_policy_report_errors(const struct km_policy *policy, uint64_t now_ms,
                               km_finding_fn *report, void *context)
{
    struct findings all = {report, context,
                           .n = km_policy_report_shadowed(policy, report, context)};

    report_if_failed(&all, km_policy_check_issuers(policy, &all.last));
    report_if_failed(&all, km_policy_check_lockout(policy, now_ms, &all.last));
    for (size_t i = 0; i < policy->private->n_tests; i++)
        report_if_failed(&all, run_test(policy, &policy->private->tests[i], now_ms, &all.last));
    return all.n;
}

/* A km_finding_fn that keeps the last finding in a km_error. */
static void keep_finding(void *error, const struct km_error *finding)
{
    km_error_copy(error, finding);
}

enum km_err km_policy_check(const struct km_policy *policy, uint64_t now_ms, struct km_error *error)
{
    if (km_policy_report_shadowed(policy, keep_finding, error) > 0 ||
        km_policy_check_issuers(policy, error) != KM_OK)
        return KM_ERR_CONF;

    KM_TRY(km_policy_check_lockout(policy, now_ms, error));

    for (size_t i = 0; i < policy->private->n_tests; i++)
        KM_TRY(run_test(policy, &policy->private->tests[i], now_ms, error));
    return KM_OK;
}

size_t km_policy_count_tests(const struct km_policy *policy)
{
    return policy->private->n_tests;
}

/* --- warnings --- */

/* Returns the actions whose requests can meet the selector's conditions on tokens and classes. */
static uint64_t actions_in_scope(const struct km_selector *selector)
{
    uint64_t on_object = KM_ACTIONS_ON_OBJECT | KM_ACTION_BIT(KM_ACTION_INSPECT);

    /* Deleting a token is an effect on each object in it. */
    if (selector->classes.n > 0)
        return on_object | KM_ACTION_BIT(KM_ACTION_DELETE_TOKEN);
    if (selector->tokens.n > 0 || selector->is_owner_only)
        return on_object | KM_ACTIONS_ON_TOKEN;
    return KM_ACTIONS_ALL;
}

/* Returns the name of an action that the selector lists but that is not `possible`, or NULL. */
static const char *impossible_action(const struct km_selector *selector, uint64_t possible)
{
    uint64_t impossible = selector->actions & ~possible;

    if ((KM_ACTIONS_ALLOWED_BY_ALL & ~selector->actions) == 0 || impossible == 0)
        return NULL;
    return km_action_name(__builtin_ctzll(impossible));
}

static enum km_err check_selector(const char *id, const struct km_selector *selector,
                                  struct km_position position, uint64_t now_ms,
                                  struct km_error *error)
{
    if (selector->until_ms != 0 && selector->until_ms <= now_ms)
        return km_fail_at(error, position, "warning: %s has expired" KM_REMEDY "remove it", id);

    for (size_t i = 0; i < selector->who.n; i++)
        if (km_has_role(selector->who.items[i], KM_ROLE_SERVER))
            return km_fail_at(
                error, position,
                "warning: %s never applies to servers" KM_REMEDY "remove them from its who", id);

    bool has_clients = selector->who.n == 0 || (km_who_actions(&selector->who) & KM_ACTIONS_USE);
    if (selector->is_owner_only && !has_clients)
        return km_fail_at(error, position,
                          "warning: %s never applies, because only clients own tokens" KM_REMEDY
                          "remove owner_only",
                          id);

    const char *action = impossible_action(selector, actions_in_scope(selector));
    if (action)
        return km_fail_at(
            error, position,
            "warning: %s never applies to %s, which has no such token or class" KM_REMEDY
            "move the action to an entry without token, owner_only and class",
            id, action);
    return KM_OK;
}

/* Returns the actions that requests with `actions` can amount to. */
static uint64_t with_implied(uint64_t actions)
{
    uint64_t all = actions;

    for (const struct km_further_effect *each = km_further_effects; each->actions; each++)
        if (each->actions & actions)
            all |= KM_ACTION_BIT(each->action);

    return all;
}

static enum km_err check_rule(const struct km_rule *rule, uint64_t now_ms, struct km_error *error)
{
    const struct km_selector *selector = &rule->selector;
    const char *action = impossible_action(selector, km_who_actions(&selector->who));

    if (action && !rule->forbids)
        return km_fail_at(error, rule->position,
                          "warning: %s allows %s, which no role in its who can perform" KM_REMEDY
                          "remove the action, or name another role",
                          rule->id, action);
    if (action && !(selector->actions & with_implied(km_who_actions(&selector->who))))
        return km_fail_at(
            error, rule->position,
            "warning: %s forbids only actions that no role in its who can perform" KM_REMEDY
            "name other actions, or another role",
            rule->id);
    if (!rule->forbids && selector->classes.n > 0 &&
        impossible_action(selector, ~KM_ACTION_BIT(KM_ACTION_DELETE_TOKEN)))
        return km_fail_at(error, rule->position,
                          "warning: %s cannot allow delete-token for a class" KM_REMEDY
                          "move the action to a rule without class",
                          rule->id);

    return check_selector(rule->id, selector, rule->position, now_ms, error);
}

/* Returns the first entry of `approvals` that lists `action`, or NULL. */
static const struct km_approval_rule *find_approval(const struct km_policy *policy,
                                                    enum km_action action)
{
    for (size_t i = 0; i < policy->n_approvals; i++)
        if (policy->approvals[i].selector.actions & KM_ACTION_BIT(action))
            return &policy->approvals[i];

    return NULL;
}

/* The actions with which one person gets around an approved policy. */
static const struct bypass {
    enum km_action action;
    const char *text;
} bypasses[] = {
    {KM_ACTION_REVOKE_OFFICER, "officer alone can revoke the approvers"},
    {KM_ACTION_MEMBERSHIP, "operator alone can add a server, which bypasses all approvals"},
    {KM_ACTION_INVITE, "officer alone can become any client"},
    {KM_ACTION_RESET_PIN, "officer alone can replace any PIN"},
};

static enum km_err check_bypass(const struct km_policy *policy, const struct bypass *bypass,
                                struct km_error *error)
{
    const struct km_approval_rule *entry = find_approval(policy, KM_ACTION_POLICY);

    if (!entry || find_approval(policy, bypass->action))
        return KM_OK;

    return km_fail_at(error, entry->position,
                      "warning: %s demands approval for policy, but one %s" KM_REMEDY
                      "add the action %s",
                      entry->id, bypass->text, km_action_name(bypass->action));
}

const struct km_approval_rule *km_policy_find_approval_without_spare(const struct km_policy *policy,
                                                                     km_is_revoked_fn *is_revoked,
                                                                     void *arg)
{
    for (size_t i = 0; i < policy->n_approvals; i++) {
        const struct km_approval_rule *entry = &policy->approvals[i];

        /* A new policy can repair the entries for all other actions. */
        if ((entry->selector.actions & BIT(POLICY)) &&
            km_policy_count_approvers(policy, entry, is_revoked, arg) <= entry->need)
            return entry;
    }

    return NULL;
}

static enum km_err check_spare_approver(const struct km_policy *policy, struct km_error *error)
{
    const struct km_approval_rule *entry =
        km_policy_find_approval_without_spare(policy, NULL /* is_revoked */, NULL);

    if (!entry)
        return KM_OK;
    return km_fail_at(error, entry->position,
                      "warning: %s needs every approver, so one lost key blocks all changes of the "
                      "policy" KM_REMEDY "add a spare approver",
                      entry->id);
}

/* keymoot-backup.timer runs between 02:00 and 03:00 UTC. Try the next seven nights. */
static bool can_back_up_nightly(const struct km_policy *policy, const char *who, bool is_anywhere,
                                uint64_t now_ms)
{
    const uint64_t hour_ms = 3600 * 1000;
    const uint64_t today = now_ms / (24 * hour_ms);
    struct km_query query = {
        .who = who,
        .action = KM_ACTION_BACKUP,
        .is_anywhere = is_anywhere,
        .is_routine = policy->custodians.n > 0,
    };

    for (uint64_t day = today + 1; day <= today + 7; day++) {
        query.now_ms = (24 * day + 2) * hour_ms;
        if (km_policy_evaluate(policy, &query).outcome != KM_VERDICT_ALLOW)
            return false;
    }

    return true;
}

/* Tries one operator for each pattern. */
static bool can_any_back_up(const struct km_policy *policy, const struct km_patterns *patterns,
                            uint64_t now_ms)
{
    char who[KM_INDEX_KEY_MAX];

    for (size_t i = 0; i < patterns->n; i++) {
        const char *pattern = patterns->items[i];

        km_pattern_example(strcmp(pattern, "*") == 0 ? "operator/*" : pattern, who);

        /* The timer's address is unknown, so try it both inside and outside all networks. */
        if (can_back_up_nightly(policy, who, true /* is_anywhere */, now_ms) ||
            can_back_up_nightly(policy, who, false /* is_anywhere */, now_ms))
            return true;
    }

    return false;
}

bool km_policy_allows_unattended_backups(const struct km_policy *policy, uint64_t now_ms)
{
    for (size_t i = 0; i < policy->n_rules; i++) {
        const struct km_rule *rule = &policy->rules[i];
        const struct km_patterns *who =
            rule->forbids ? &rule->selector.except : &rule->selector.who;

        if ((rule->selector.actions & BIT(BACKUP)) && can_any_back_up(policy, who, now_ms))
            return true;
    }

    for (size_t i = 0; i < policy->n_approvals; i++)
        if (can_any_back_up(policy, &policy->approvals[i].selector.except, now_ms))
            return true;

    return false;
}

static enum km_err check_spare_custodian(const struct km_policy *policy, struct km_error *error)
{
    if (policy->custodians.n == 0 || policy->custodians.n > policy->custodians.quorum)
        return KM_OK;
    return km_fail_at(error, policy->custodians.position,
                      "warning: the quorum needs every custodian, so one lost key makes the "
                      "backups useless" KM_REMEDY "add a spare custodian");
}

static enum km_err check_backup_timer(const struct km_policy *policy, uint64_t now_ms,
                                      struct km_error *error)
{
    const struct km_approval_rule *entry = find_approval(policy, KM_ACTION_BACKUP);

    if (km_policy_allows_unattended_backups(policy, now_ms))
        return KM_OK;
    if (entry && policy->custodians.n == 0)
        return km_fail_at(error, entry->position,
                          "warning: %s stops the backup timer" KM_REMEDY
                          "pin the timer's custodians under \"custodians\"",
                          entry->id);
    return km_fail_at(error, policy->private->rules_position,
                      "warning: the rules stop the backup timer" KM_REMEDY
                      "allow an operator the action backup");
}

static bool covers_every_policy_change(const struct km_selector *selector)
{
    /* Only a pattern for all officers matches this text. */
    bool is_for_all = selector->who.n == 0 || km_patterns_match(&selector->who, "officer/*");

    return (selector->actions & actions_in_scope(selector) & KM_ACTION_BIT(KM_ACTION_POLICY)) &&
           is_for_all && selector->except.n == 0 && selector->n_networks == 0 &&
           !selector->hours.is_set && selector->until_ms == 0;
}

unsigned km_policy_votes_for_change(const struct km_policy *policy)
{
    unsigned votes = 0;

    for (size_t i = 0; i < policy->n_approvals; i++)
        if (covers_every_policy_change(&policy->approvals[i].selector) &&
            policy->approvals[i].need > votes)
            votes = policy->approvals[i].need;

    return votes;
}

static enum km_err check_policy_needs_approval(const struct km_policy *policy,
                                               struct km_error *error)
{
    if (policy->n_approvals == 0 || km_policy_votes_for_change(policy) > 0)
        return KM_OK;

    return km_fail_at(
        error, policy->approvals[0].position,
        "warning: one officer can remove these approvals" KM_REMEDY
        "add an entry for the action policy without who, except, from, hours or until");
}

static enum km_err check_alert(const struct km_alert_rule *alert, uint64_t now_ms,
                               struct km_error *error)
{
    uint64_t watched = KM_ACTIONS_ALL;

    if (alert->kind == KM_ALERT_EXPORT)
        watched = KM_ACTION_BIT(KM_ACTION_EXPORT);
    if (alert->kind == KM_ALERT_FAILED_DECRYPTIONS)
        watched = KM_ACTION_BIT(KM_ACTION_DECRYPT) | KM_ACTION_BIT(KM_ACTION_UNWRAP);

    if (!(alert->selector.actions & watched))
        return km_fail_at(error, alert->position,
                          "warning: %s lists no action that \"when: %s\" watches" KM_REMEDY
                          "remove its action",
                          alert->id, km_alert_kinds[alert->kind]);
    return check_selector(alert->id, &alert->selector, alert->position, now_ms, error);
}

static enum km_err check_has_keys(const struct km_jwt_issuer *issuer, struct km_error *error)
{
    if (issuer->n_keys > 0 || issuer->source.url)
        return KM_OK;
    return km_fail_at(error, issuer->position,
                      "warning: issuer %s has no keys, so it admits no workload" KM_REMEDY
                      "add them, or replace \"keys\" with \"keys_url\"",
                      issuer->name);
}

static enum km_err check_has_rule(const struct km_policy *policy,
                                  const struct km_workload_rule *workload, struct km_error *error)
{
    char who[sizeof("client/") + KM_NAME_MAX];

    snprintf(who, sizeof(who), "client/%s", workload->client);
    for (size_t i = 0; i < policy->n_rules; i++) {
        const struct km_selector *selector = &policy->rules[i].selector;

        if (!policy->rules[i].forbids && !km_patterns_match(&selector->except, who) &&
            (selector->who.n == 0 || km_patterns_match(&selector->who, who)))
            return KM_OK;
    }

    return km_fail_at(error, workload->position,
                      "warning: no rule allows %s anything" KM_REMEDY "add one to \"rules\"", who);
}

size_t km_policy_report_warnings(const struct km_policy *policy, uint64_t now_ms,
                                 km_finding_fn *report, void *context)
{
    struct findings all = {report, context,
                           .n = km_policy_report_overlaps(policy, report, context)};

    for (size_t i = 0; i < policy->n_rate_limits; i++) {
        const struct km_rate_limit *limit = &policy->rate_limits[i];

        report_if_failed(
            &all, check_selector(limit->id, &limit->selector, limit->position, now_ms, &all.last));
    }

    for (size_t i = 0; i < policy->n_issuers; i++)
        report_if_failed(&all, check_has_keys(&policy->issuers[i], &all.last));
    for (size_t i = 0; i < policy->n_issuers; i++)
        for (size_t j = 0; j < policy->issuers[i].n_rules; j++)
            report_if_failed(&all, check_has_rule(policy, &policy->issuers[i].rules[j], &all.last));
    for (size_t i = 0; i < policy->n_alerts; i++)
        report_if_failed(&all, check_alert(&policy->alerts[i], now_ms, &all.last));
    for (size_t i = 0; i < policy->n_rules; i++)
        report_if_failed(&all, check_rule(&policy->rules[i], now_ms, &all.last));

    for (size_t i = 0; i < policy->n_approvals; i++) {
        const struct km_approval_rule *entry = &policy->approvals[i];

        report_if_failed(
            &all, check_selector(entry->id, &entry->selector, entry->position, now_ms, &all.last));
    }

    for (size_t i = 0; i < KM_COUNT(bypasses); i++)
        report_if_failed(&all, check_bypass(policy, &bypasses[i], &all.last));

    report_if_failed(&all, check_policy_needs_approval(policy, &all.last));
    report_if_failed(&all, check_spare_approver(policy, &all.last));
    report_if_failed(&all, check_spare_custodian(policy, &all.last));
    report_if_failed(&all, check_backup_timer(policy, now_ms, &all.last));
    return all.n;
}
