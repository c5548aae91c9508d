/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy draft. It copies the policy in force, and replaces each broad rule with one rule
 * for each client and token that used it. Those keep its other conditions, so the draft never
 * allows more than the policy in force. Rules name no keys, and so outlast rotations. Main thread.
 */
#include "cli/audit/audit.h"
#include "cli/core/diff.h"
#include "cli/governance/policy_file.h"
#include "cli/governance/policy_usage.h"

#include "common/audit/fields.h"
#include "common/policy/action.h"
#include "common/policy/policy_private.h"
#include "common/policy/selector.h"
#include "common/policy/yaml_tree.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"

#include <stdlib.h>
#include <string.h>

#define HEADER "# Draft: "
#define WRAP_COLUMN 64 /* one more action still fits into 80 */

struct draft {
    struct km_policy *policy; /* in force */
    char *text;               /* of that policy */
    struct km_arena arena;
    json_t *grants; /* rule: client: token: KM_ACTION_BIT values */
    json_t *used;   /* rule or client: KM_ACTION_BIT values */
    unsigned last_id;
    FILE *out;
};

/* --- collecting --- */

static bool is_for_clients(const struct km_rule *rule)
{
    const struct km_patterns *who = &rule->selector.who;
    size_t n_kmip = 0;

    /* KMIP clients keep their rules, because their namespaces confine them. */
    while (n_kmip < who->n && km_is_kmip_client(who->items[n_kmip]))
        n_kmip++;

    return !rule->forbids && n_kmip < who->n && (km_who_actions(who) & KM_ACTIONS_USE);
}

/* A rule that lists its actions, or that a test names, is somebody's decision. It may cover use
 * that is rare or has no records, such as encrypting with a public key. */
static bool is_broad(const struct km_policy *policy, const struct km_rule *rule)
{
    for (size_t i = 0; i < policy->private->n_tests; i++)
        if (policy->private->tests[i].rule && strcmp(policy->private->tests[i].rule, rule->id) == 0)
            return false;

    return is_for_clients(rule) && (rule->selector.actions & KM_ACTIONS_USE) == KM_ACTIONS_USE;
}

/* A usage_fn. */
static void grant(void *arg, struct km_query query, const json_t *object)
{
    struct draft *draft = arg;

    if (!km_has_role(query.who, KM_ROLE_CLIENT) || !query.token || query.is_implied)
        return;

    query = usage_classify(draft->policy, query, object);
    query.is_anywhere = query.is_anytime = true;

    for (size_t i = 0; i < draft->policy->n_rules; i++) {
        const struct km_rule *rule = &draft->policy->rules[i];
        uint64_t action = KM_ACTION_BIT(query.action) & rule->selector.actions;

        /* Whoever sees a token may be reading the objects of any class in it. */
        query.is_any_class = false;
        for (size_t k = 0; k < draft->policy->n_classes && query.action == KM_ACTION_NONE; k++)
            query.is_any_class |=
                km_patterns_match(&rule->selector.classes, draft->policy->classes[k].name) &&
                km_class_covers_token(&draft->policy->classes[k], query.token);

        if (!km_selector_matches_any_action(&rule->selector, &query))
            continue;

        usage_add_actions(usage_child(usage_child(draft->grants, rule->id), query.who), query.token,
                          action);
        usage_add_actions(draft->used, rule->id, action);
        usage_add_actions(draft->used, query.who, action);
    }
}

/* Owners keep sight of their tokens, and the policy's tests must still pass. */
static void grant_unrecorded(struct draft *draft, const struct usage *usage)
{
    const struct km_policy_private *private = draft->policy->private;
    const char *id;
    json_t *token;

    json_object_foreach(usage->tokens, id, token)
    {
        const char *owner = km_json_text(token, "owner");

        if (json_is_true(json_object_get(usage->identities, owner)))
            grant(draft, usage_token_query(owner, token), NULL);
    }

    for (size_t i = 0; i < private->n_tests; i++)
        if (private->tests[i].expected != KM_VERDICT_DENY)
            grant(draft, private->tests[i].query, NULL);
}

static void report_unused(const struct draft *draft, const struct usage *usage)
{
    char text[KM_ACTIONS_TEXT_SIZE];
    const char *who;
    json_t *is_valid;

    json_object_foreach(usage->identities, who, is_valid)
    {
        if (json_is_true(is_valid) && km_has_role(who, KM_ROLE_CLIENT) &&
            !km_audit_field_number(draft->used, who))
            km_log(KM_LOG_WARN, "the records show no action of %s; check what it needs", who);
    }

    for (size_t i = 0; i < draft->policy->n_rules && !usage->gap; i++) {
        const struct km_rule *rule = &draft->policy->rules[i];
        uint64_t unused = rule->selector.actions & km_role_actions(KM_ROLE_CLIENT) &
                          ~km_audit_field_number(draft->used, rule->id);

        if (unused && is_for_clients(rule) && !is_broad(draft->policy, rule))
            km_log(KM_LOG_WARN, "rule %s is kept, but the records show no use of: %s", rule->id,
                   km_actions_text(unused, text));
    }
}

/* --- writing --- */

static void write_scalar(FILE *out, const char *text)
{
    const char *quote = km_is_name(text) ? "" : "'";

    fputs(quote, out);
    for (; *text; text++)
        fprintf(out, *text == '\'' ? "'%c" : "%c", *text);
    fputs(quote, out);
}

/* Continues a new rule with the keys of `rule`, except those in `omitted`. */
static void write_conditions(FILE *out, const struct km_node *rule, const char *omitted)
{
    for (const struct km_node *value = rule->children; value; value = value->next) {
        if (strstr(omitted, value->key->text))
            continue;

        fprintf(out, ", %s: ", value->key->text);
        if (value->kind == KM_NODE_SCALAR)
            write_scalar(out, value->text);

        for (const struct km_node *item = value->children; item; item = item->next) {
            fputs(item == value->children ? "[" : ", ", out);
            write_scalar(out, item->text);
            fputs(item->next ? "" : "]", out);
        }
    }
}

/* A pattern cannot escape *, ? may stand for a sanitized byte, and YAML lacks U+FFFE and U+FFFF. */
static bool can_name_token(const char *label)
{
    size_t len = strlen(label);

    return len > 0 && label[len - 1] != ' ' && !strpbrk(label, "*?") &&
           !strstr(label, "\xef\xbf\xbe") && !strstr(label, "\xef\xbf\xbf");
}

static void write_grant(struct draft *draft, const struct km_node *rule, int indent,
                        const char *who, const char *token, uint64_t actions)
{
    char id[KM_NAME_MAX + 1];

    if (!can_name_token(token)) {
        km_log(KM_LOG_WARN,
               "%s gets no rule for the token '%s', because its label could match other tokens; "
               "write one by hand",
               who, token);
        return;
    }

    /* Finding and reading public keys and certificates needs some action. This is the weakest. */
    if (!(actions & KM_ACTIONS_ON_OBJECT)) {
        actions |= KM_ACTION_BIT(KM_ACTION_VERIFY);
        km_log(KM_LOG_WARN, "%s has no recorded key use in token '%s'; add what it needs", who,
               token);
    }

    do
        snprintf(id, sizeof(id), "%.50s.%u", strchr(who, '/') + 1, ++draft->last_id);
    while (strstr(draft->text, id));

    fprintf(draft->out, "%*s- {id: %s, who: %s, token: ", indent, "", id, who);
    write_scalar(draft->out, token);
    write_conditions(draft->out, rule, "id who except token allow");

    int column = fprintf(draft->out, ",\n%*s   allow: [", indent, "");
    for (enum km_action action = 0; action < KM_N_ACTIONS; action++) {
        if (!(actions & KM_ACTION_BIT(action)))
            continue;

        column += fprintf(draft->out, "%s", km_action_name(action));
        actions &= ~KM_ACTION_BIT(action);
        if (actions == 0)
            fputs("]}\n", draft->out);
        else if (column > WRAP_COLUMN)
            column = fprintf(draft->out, ",\n%*s           ", indent, "");
        else
            column += fprintf(draft->out, ", ");
    }
}

static void write_replacement(struct draft *draft, const struct km_rule *rule,
                              const struct km_node *node, int indent)
{
    json_auto_t *clients = usage_sorted(usage_child(draft->grants, rule->id));
    const char *who, *token;
    json_t *tokens, *actions;
    size_t n_administrators = 0;

    /* Administrators keep the rule, because records do not show what an emergency needs. */
    for (size_t i = 0; i < rule->selector.who.n; i++) {
        who = rule->selector.who.items[i];
        if (km_has_role(who, KM_ROLE_CLIENT))
            continue;

        if (n_administrators++ == 0)
            fprintf(draft->out, "%*s- {id: %s, who: [", indent, "", rule->id);
        else
            fputs(", ", draft->out);
        fputs(strcmp(who, "*") == 0 ? "operator/*, officer/*, auditor/*" : who, draft->out);
    }

    if (n_administrators > 0) {
        fputs("]", draft->out);
        write_conditions(draft->out, node, "id who");
        fputs("}\n", draft->out);
    }

    json_object_foreach(clients, who, tokens)
    {
        json_object_foreach(tokens, token, actions)
        {
            write_grant(draft, node, indent, who, token, (uint64_t)json_integer_value(actions));
        }
    }
}

/* Copies the policy line by line, and replaces its broad rules. Leaves out the starter policy's
 * comments and an earlier draft's header. `node` is the first rule. */
static enum cli_exit write_policy(struct draft *draft, const struct km_node *node)
{
    bool keeps_comments = strcmp(draft->text, km_starter_policy) != 0;
    const struct km_rule *rule = draft->policy->rules;
    int replaced_indent = INT_MAX; /* deeper lines continue a replaced rule */
    unsigned number = 1;

    for (const char *line = draft->text; *line; number++) {
        int len = (int)strcspn(line, "\n");
        int indent = (int)strspn(line, " ");
        bool is_comment = indent == len || line[indent] == '#';
        bool is_copied = false;

        if (is_comment) {
            is_copied = keeps_comments && strncmp(line, HEADER, strlen(HEADER)) != 0;
        } else if (indent <= replaced_indent) {
            is_copied = true;
            replaced_indent = INT_MAX;
        }

        for (; node && node->position.line == number; node = node->next, rule++) {
            if (!is_broad(draft->policy, rule))
                continue;
            if (line[indent] != '-' || line[indent + 1] != ' ')
                return KM_LOG_FAILURE(CLI_FAILED,
                                      "cannot replace the rule %s" KM_REMEDY
                                      "apply a policy in which each rule starts a line with \"- \"",
                                      rule->id);

            fprintf(draft->out, "%*s# What clients did under the former rule %s:\n", indent, "",
                    rule->id);
            write_replacement(draft, rule, node, indent);
            replaced_indent = indent;
            is_copied = false;
        }

        if (is_copied)
            fprintf(draft->out, "%.*s\n", len, line);
        line += len + (line[len] == '\n');
    }

    return CLI_OK;
}

static enum cli_exit print_draft(struct draft *draft, const struct usage *usage)
{
    const struct km_node *root = NULL;
    char first[KM_TIME_SIZE];
    KM_CLEANUP(km_freep) char *text = NULL;
    size_t len = 0;

    draft->out = open_memstream(&text, &len);
    km_check_allocation(draft->out && km_yaml_parse(draft->text, strlen(draft->text), &draft->arena,
                                                    &root, NULL) == KM_OK);

    km_format_time(usage->first_ms, first);
    km_result_set("records_since=%s incomplete=%s", first, usage->gap);
    fprintf(draft->out, HEADER "covers the use since %s. Add what is rarer.\n", first);
    if (usage->gap)
        fprintf(draft->out, HEADER "INCOMPLETE: %s.\n", usage->gap);

    enum cli_exit code = write_policy(draft, km_node_get(root, "rules")->children);
    km_check_allocation(fclose(draft->out) == 0);
    KM_TRY(code);

    cli_print_document("policy", km_bytes(text, len));
    KM_TRY(policy_check_text("draft", (uint8_t *)text, len));
    if (usage->gap)
        return KM_LOG_FAILURE(CLI_UNREACHABLE,
                              "the draft may lack rules, because %s" KM_REMEDY
                              "try it in report-only mode first",
                              usage->gap);
    return CLI_OK;
}

enum cli_exit cli_policy_draft(void)
{
    const char *since = "30d";
    const struct km_option options[] = {
        {"since", KM_OPT_TEXT, &since, "TIME",
         .help = "use the audit records from this date or age on (default: 30d)"},
        {0},
    };
    struct draft draft = {0};
    struct usage usage = {.receive = grant, .arg = &draft};

    cli_parse(options,
              "The command prints the policy in force, but replaces each rule that allows clients "
              "\"all\" or \"use\" with what each client did in each token. It changes nothing, and "
              "requires an officer or auditor certificate. The exit status is 3 if records are "
              "missing.",
              "--since 90d >policy.yaml");
    if (!cli_parse_time("since", since, &usage.since_ms))
        return CLI_USAGE;

    ProtobufCBinaryData text = policy_fetch(POLICY_IN_FORCE)->text;
    cli_exit_on_failure(policy_parse("the policy in force", text.data, text.len, &draft.policy));
    draft.text = memcpy(km_calloc(text.len + 1, 1), text.data, text.len);
    draft.grants = json_object();
    draft.used = json_object();
    km_arena_init(&draft.arena);

    usage.in_force = draft.policy;
    usage_read(&usage);
    report_unused(&draft, &usage);
    grant_unrecorded(&draft, &usage);

    enum cli_exit code = print_draft(&draft, &usage);

    usage_fini(&usage);
    km_arena_fini(&draft.arena);
    json_decref(draft.grants);
    json_decref(draft.used);
    km_policy_free(draft.policy);
    free(draft.text);
    return code;
}
