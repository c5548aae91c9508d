/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns audit records back into the queries that the servers decided. Records are passed on and not
 * stored, because clients choose how many labels there are. Main thread.
 */
#include "cli/governance/policy_usage.h"

#include "cli/audit/stream.h"
#include "cli/pki/identity.h"
#include "common/audit/fields.h"
#include "common/policy/action.h"
#include "common/policy/syntax.h"
#include "common/policy/workload.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define QUICK_RECORDS 20000 /* of each log */
#define QUICK_MS 3000
#define QUICK_TIMEOUT_S 2

#define BIT(name) KM_ACTION_BIT(KM_ACTION_##name)

static void set(json_t *parent, const char *name, json_t *value)
{
    km_check_allocation(json_object_set_new(parent, name, value) == 0);
}

json_t *usage_child(json_t *parent, const char *name)
{
    if (!json_object_get(parent, name))
        set(parent, name, json_object());
    return json_object_get(parent, name);
}

void usage_add_actions(json_t *parent, const char *name, uint64_t actions)
{
    set(parent, name, json_integer((json_int_t)(actions | km_audit_field_number(parent, name))));
}

json_t *usage_sorted(const json_t *tree)
{
    KM_CLEANUP(km_freep) char *text = json_dumps(tree, JSON_SORT_KEYS);
    json_t *sorted = json_loads(text, 0, NULL);

    km_check_allocation(sorted != NULL);
    return sorted;
}

struct km_query usage_classify(const struct km_policy *policy, struct km_query query,
                               const json_t *object)
{
    char label[KM_AUDIT_FIELD_MAX];

    if (!object || !query.class)
        return query;

    km_audit_field_text(object, "label", label, sizeof(label));
    const struct km_key_class *class =
        km_policy_classify(policy, query.token, label, strlen(label));

    /* An object keeps its class for as long as the policy has it. */
    for (size_t i = 0; i < policy->n_classes; i++)
        if (strcmp(policy->classes[i].name, km_json_text(object, "class")) == 0)
            class = &policy->classes[i];

    query.class = class ? class->name : "";
    return query;
}

struct km_query usage_token_query(const char *who, const json_t *token)
{
    return (struct km_query){
        .who = who,
        .action = KM_ACTION_NONE,
        .token = km_json_text(token, "label"),
        .is_owner = strcmp(who, km_json_text(token, "owner")) == 0,
        .now_ms = km_utc_ms(),
    };
}

/* --- one record --- */

/* Returns the KM_ACTION_BIT of the record's operation, or 0 if it is no request. */
static uint64_t own_action(const json_t *record)
{
    static const struct {
        const char *name;
        uint64_t action;
    } operations[] = {
#define KM_OPERATION_TYPE(id, name, roles, action, function) {name, BIT(action)},
#include "common/policy/operations.def"
#undef KM_OPERATION_TYPE
    };
    const char *name = km_json_text(record, "op");
    uint64_t action = 0;

    for (size_t i = 0; i < KM_COUNT(operations); i++)
        if (strcmp(operations[i].name, name) == 0)
            action |= operations[i].action;
    return action;
}

static uint64_t parse_actions(const json_t *object, const char *name)
{
    char text[KM_AUDIT_FIELD_MAX];
    uint64_t actions = 0;
    enum km_action action;

    km_audit_field_text(object, name, text, sizeof(text));
    for (char *rest = text; rest;)
        if (km_parse_action(strsep(&rest, " "), &action))
            actions |= KM_ACTION_BIT(action);
    return actions;
}

static uint64_t recorded_actions(const json_t *record, uint64_t actions, uint64_t own)
{
    if (json_object_get(record, "count")) /* a summary, which lists no actions */
        return own & KM_ACTIONS_USE;

    /* The module copied the key for operations that have no records. Without the right to export,
     * it leaves them to the servers. */
    const json_t *args = json_object_get(record, "args");

    if (actions && json_object_get(args, "local_mac"))
        return parse_actions(args, "local_mac");
    if (actions && json_object_get(args, "local_use_ms"))
        return BIT(ENCRYPT) | BIT(DECRYPT);
    return actions;
}

static const json_t *object_of(const json_t *record, enum km_action action)
{
    const json_t *objects = json_object_get(record, "objects");
    const char *role = action == KM_ACTION_EXPORT ? "target" : "key";

    if (action == KM_ACTION_CREATE || action == KM_ACTION_IMPORT)
        role = "new";

    for (size_t i = 0; i < json_array_size(objects); i++)
        if (strcmp(km_json_text(json_array_get(objects, i), "role"), role) == 0)
            return json_array_get(objects, i);
    return json_array_get(objects, 0);
}

static void pass_actions(struct usage *usage, const json_t *record, struct km_query query)
{
    uint64_t own = own_action(record);
    uint64_t implied = parse_actions(json_object_get(record, "args"), "implied");
    uint64_t listed = parse_actions(record, "actions");
    uint64_t actions = recorded_actions(record, listed, own);
    bool needs_no_rule = implied && implied == listed;
    const char *outcome = km_json_text(record, "outcome");

    /* If its server failed, a change has only the record of its proposal. */
    if (strcmp(outcome, "answer") != 0 && strcmp(outcome, "proposed") != 0)
        return;

    for (query.action = 0; own && query.action <= KM_ACTION_NONE; query.action++) {
        uint64_t bit = KM_ACTION_BIT(query.action);
        bool needs_token = bit & (KM_ACTIONS_ON_OBJECT | KM_ACTIONS_ON_TOKEN | BIT(NONE));

        if (!(bit & (actions | BIT(NONE))) || (needs_token && !query.token))
            continue;

        query.is_implied = needs_no_rule || (bit & implied);
        query.class = bit & KM_ACTIONS_ON_OBJECT ? "" : NULL;
        usage->receive(usage->arg, query, object_of(record, query.action));
    }
}

/* A gateway has no records of its own for what it relays. These lack its address, too. */
static void pass_relay(struct usage *usage, const json_t *record, const json_t *token)
{
    char gateway[KM_AUDIT_FIELD_MAX];
    enum km_role role;

    km_audit_field_text(record, "gateway", gateway, sizeof(gateway));
    if (!token || !km_parse_who(gateway, &role) ||
        json_is_false(json_object_get(usage->identities, gateway)))
        return;

    struct km_query query = usage_token_query(gateway, token);

    query.action = KM_ACTION_RELAY;
    query.is_anywhere = true;
    usage->receive(usage->arg, query, NULL /* object */);
}

static void read_record(struct usage *usage, const json_t *record, uint64_t time_ms)
{
    char who[KM_AUDIT_FIELD_MAX];
    char label[KM_AUDIT_FIELD_MAX];
    uint8_t address[KM_ADDRESS_LEN];
    enum km_role role;

    if (strcmp(km_json_text(record, "op"), "cluster.restore") == 0)
        usage->gap = "the records from before a restore may be missing";

    km_audit_field_who(record, who);
    if (km_audit_is_denial(record) || km_audit_field_number(record, "rv") != 0 ||
        json_is_false(json_object_get(usage->identities, who)))
        return;
    if (!record || strcmp(km_json_text(record, "op"), "*") == 0)
        usage->gap = "some requests were only counted, without their actions";
    if (!km_parse_who(who, &role) || role == KM_ROLE_SERVER)
        return;

    if (strcmp(who, KM_JOINING_WHO) != 0)
        set(usage->identities, who, json_true());
    km_audit_field_text(record, "token_label", label, sizeof(label));
    km_sanitize_text(label);

    /* A token that is not listed may have been the client's own. */
    const json_t *token = json_object_get(usage->tokens, km_json_text(record, "token"));
    struct km_query query = {.who = who, .is_owner = role == KM_ROLE_CLIENT};
    if (token)
        query = usage_token_query(who, token);
    else if (label[0] != '\0')
        query.token = label;

    query.now_ms = time_ms;
    if (km_parse_address(km_json_text(record, "address"), address))
        query.address = address;
    pass_actions(usage, record, query);
    pass_relay(usage, record, token);
}

/* --- the cluster --- */

static void read_logs(struct usage *usage, struct audit_cluster *cluster)
{
    const char *cut_short = "only some recent records were read; --since 7d reads a whole week";
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    int64_t deadline_ms = km_now_ms() + QUICK_MS;

    /* Without a filter, no page is empty, so the deadline is checked after each. */
    filter.since_ms = usage->since_ms;
    struct audit_merge merge = audit_merge_of(cluster, usage->is_quick ? NULL : &filter);

    for (size_t i = 0; i < merge.n && usage->is_quick; i++)
        merge.streams[i].next = MAX(merge.streams[i].end, QUICK_RECORDS) - QUICK_RECORDS + 1;

    for (const struct audit_record *record; (record = audit_merge_next(&merge));) {
        if (usage->is_quick && km_now_ms() > deadline_ms) {
            usage->gap = cut_short;
            break;
        }

        if (record->link.time_ms < usage->since_ms)
            continue;

        /* If the oldest record that a quick read fetches is in range, earlier ones may be too. */
        if (usage->is_quick && merge.current->end - record->link.self.sequence == QUICK_RECORDS - 1)
            usage->gap = cut_short;

        json_t *members = km_audit_fields_parse(record->line, record->len);
        usage->first_ms = MIN(usage->first_ms, record->link.time_ms);
        read_record(usage, members, record->link.time_ms);
        json_decref(members);
    }

    audit_merge_fini(&merge);
}

static void read_lists(struct usage *usage)
{
    const struct km_policy *policy = usage->in_force;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    char name[KM_WHO_MAX];

    if (identity_list_names(usage->identities) != CLI_OK ||
        cluster_list_tokens(cluster_connect(), &reply) != CLI_OK)
        usage->gap = "the identities and tokens could not be listed";

    for (size_t i = 0; reply && i < reply->token_list->n_tokens; i++) {
        const Kmw__TokenInfo *token = reply->token_list->tokens[i];

        km_hex_encode(token->id.data, token->id.len, name, sizeof(name));
        set(usage->tokens, name,
            json_pack("{s:s, s:s}", "label", token->label, "owner", token->owner));
    }

    for (size_t i = 0; i < policy->n_issuers; i++) {
        for (size_t k = 0; k < policy->issuers[i].n_rules; k++) {
            snprintf(name, sizeof(name), "client/%s", policy->issuers[i].rules[k].client);
            if (!json_object_get(usage->identities, name))
                set(usage->identities, name, json_true());
        }
    }
}

void usage_read(struct usage *usage)
{
    KM_WAITING_FOR("the audit logs");
    struct audit_cluster cluster = {0};
    unsigned timeout_s = cli_options.timeout_s;

    usage->identities = json_object();
    usage->tokens = json_object();
    usage->first_ms = km_utc_ms();
    read_lists(usage);

    /* An operator's attempts to read the audit log would be denied, and raise alerts. */
    if (cluster_has_role(cluster_connect(), KM_ROLE_OPERATOR)) {
        usage->gap = "only officers and auditors can read the audit log";
        return;
    }

    if (usage->is_quick)
        cli_options.timeout_s = QUICK_TIMEOUT_S;

    if (audit_cluster_open(&cluster) == CLI_OK)
        read_logs(usage, &cluster);
    else
        usage->gap = "the audit log could not be read";

    if (audit_cluster_lacks_member(&cluster))
        usage->gap = "a server is down, and its last records may have no copy";
    if (audit_cluster_close(&cluster, CLI_OK) != CLI_OK)
        usage->gap = "audit records are missing";
    cli_options.timeout_s = timeout_s;
}

void usage_fini(struct usage *usage)
{
    json_decref(usage->identities);
    json_decref(usage->tokens);
}
