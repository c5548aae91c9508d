/* SPDX-License-Identifier: Apache-2.0
 *
 * The sections of a policy, in the order in which they are read. docs/reference/policy.md describes
 * them. Nothing here may depend on the time or the machine: every server must accept the same
 * texts. Any thread.
 */
#include "common/policy/parser.h"

#include "common/policy/action.h"
#include "common/policy/algorithm_table.h"
#include "common/policy/syntax.h"
#include "common/util/duration.h"
#include "common/util/hex.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>

#define DAY_MS (UINT64_C(24) * 3600 * 1000)
#define FINGERPRINT_PREFIX "sha256:"

/* A new server receives the whole state as one snapshot of at most KM_CODEC_SNAPSHOT_MAX bytes.
 * A quarter of that is left for what the quota does not count. */
#define MIB_TOTAL_MAX 3000

static const char *default_algorithms[] = {"default"};

static const struct km_policy defaults = {
    .algorithms = {default_algorithms, 1},
    .quotas = {.tokens_per_identity = 64,
               .objects_per_identity = 250000,
               .mib_per_identity = 192,
               .mib_total = 900},
    .undo_ms = 7 * DAY_MS,
    .audit = {.retention_ms = 400 * DAY_MS,
              .quota_bytes = UINT64_C(10) << 30,
              .protect_ms = 7 * DAY_MS},
};

static bool read_format(struct km_parser *parser, const struct km_node *node, void *ret)
{
    (void)ret;
    return strcmp(node->text, "1") == 0 ||
           km_parser_expected(parser, node, "1, the only format that this version supports");
}

/* --- tokens --- */

static bool read_separation(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const char *const words[] = {[KM_SEPARATION_OFF] = "off",
                                        [KM_SEPARATION_LINEAGE] = "lineage",
                                        [KM_SEPARATION_STRICT] = "strict",
                                        NULL};
    struct km_token_rule *entry = ret;

    entry->has_separation = true;
    return km_read_word(parser, node, words, &entry->settings.separation);
}

static bool read_backend(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const char *const words[] = {[KM_BACKEND_DEFAULT] = "default",
                                        [KM_BACKEND_BUILTIN] = "builtin",
                                        [KM_BACKEND_HSM] = "hsm",
                                        NULL};
    struct km_token_rule *entry = ret;

    entry->has_backend = true;
    return km_read_word(parser, node, words, &entry->settings.backend);
}

static bool read_local_use(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_token_rule *entry = ret;
    uint64_t *lifetime_ms = &entry->settings.local_use_ms;

    entry->has_local_use = true;
    if (strcmp(node->text, "off") == 0)
        return true;

    km_parser_note_unit(parser, node);
    if (node->text[0] == '0' || !km_duration_parse(node->text, lifetime_ms) ||
        *lifetime_ms > DAY_MS)
        return km_parser_expected(parser, node, "off, or a duration such as 1s or 5m, at most 1d");
    return true;
}

static bool read_token_entry(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("token", km_read_tokens, struct km_token_rule, tokens),
        {.key = "separation", .read = read_separation},
        {.key = "backend", .read = read_backend},
        KM_OPTIONAL("login_max_age", km_read_duration, struct km_token_rule,
                    settings.login_max_age_ms),
        {.key = "local_use", .read = read_local_use},
        KM_OPTIONAL("raw_use_until", km_read_until, struct km_token_rule,
                    settings.raw_use_until_ms),
        {0},
    };
    struct km_token_rule *entry = ret;

    entry->position = node->position;
    return km_read_fields(parser, node, fields, entry);
}

static bool read_token_entries(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_policy_private *private = ((struct km_policy *)ret)->private;

    private->tokens = km_read_entries(parser, node, KM_NODE_LIST, read_token_entry,
                                      sizeof(*private->tokens), &private->n_tokens);
    return private->tokens;
}

/* --- algorithms --- */

static bool read_algorithm(struct km_parser *parser, const struct km_node *node, void *ret)
{
    const char **pattern = ret;

    if (!km_read_pattern(parser, node, pattern))
        return false;

    /* Algorithms need no feature level: on a server that lacks one, its name matches nothing. */
    if (!parser->is_stored && !km_algorithm_pattern_is_valid(*pattern))
        return km_parser_fail(parser, node,
                              "unknown algorithm" KM_REMEDY
                              "use default, or a name such as ec-p256, rsa-3072 or aes-256 (see "
                              "docs/reference/policy.md)");

    return true;
}

static bool read_algorithm_list(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_patterns(parser, node, read_algorithm, ret);
}

static bool read_retiring_entry(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("name", read_algorithm, struct km_retiring_algorithm, pattern),
        KM_REQUIRED("until", km_read_until, struct km_retiring_algorithm, until_ms),
        {0},
    };

    return km_read_fields(parser, node, fields, ret);
}

static bool read_algorithms(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_OPTIONAL("allow", read_algorithm_list, struct km_policy, algorithms),
        {KM_ARRAY("retiring", KM_NODE_LIST, read_retiring_entry, struct km_policy, retiring)},
        {0},
    };

    return km_read_fields(parser, node, fields, ret);
}

/* --- classes --- */

static bool read_labels(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_patterns(parser, node, km_read_pattern, ret);
}

static const char *const rotation_modes[] = {"none", "transparent", "versioned", "staged", NULL};

const char *km_rotation_mode_name(enum km_rotation_mode mode)
{
    return rotation_modes[(unsigned)mode <= KM_ROTATION_STAGED ? mode : KM_ROTATION_NONE];
}

static bool read_rotation_mode(struct km_parser *parser, const struct km_node *node, void *ret)
{
    unsigned index;

    if (!km_read_word(parser, node, &rotation_modes[KM_ROTATION_TRANSPARENT], &index))
        return false;

    *(enum km_rotation_mode *)ret = KM_ROTATION_TRANSPARENT + index;
    return true;
}

static bool read_rotation(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("mode", read_rotation_mode, struct km_rotation_settings, mode),
        KM_OPTIONAL("every", km_read_long_duration, struct km_rotation_settings, every_ms),
        KM_OPTIONAL("backup_first", km_read_bool, struct km_rotation_settings, needs_backup),
        {0},
    };

    return km_read_fields(parser, node, fields, ret);
}

static bool read_wait(struct km_parser *parser, const struct km_node *node, void *ret)
{
    if (strcmp(node->text, "0") != 0)
        return km_read_long_duration(parser, node, ret);

    km_parser_need_level(parser, node, 2);
    *(uint64_t *)ret = 0;
    return true;
}

static bool read_destruction(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        {.key = "wait", .read = read_wait, .is_required = true},
        {0},
    };

    return km_read_fields(parser, node, fields, ret);
}

static bool read_class_destruction(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_key_class *class = ret;

    if (!read_destruction(parser, node, &class->destruction_wait_ms))
        return false;

    class->has_no_wait = class->destruction_wait_ms == 0;
    return true;
}

static bool read_requirements(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_OPTIONAL("generated", km_read_bool, struct km_key_requirements, is_generated),
        KM_OPTIONAL("sensitive", km_read_bool, struct km_key_requirements, is_sensitive),
        KM_OPTIONAL("unique", km_read_bool, struct km_key_requirements, is_unique),
        {0},
    };

    return km_read_fields(parser, node, fields, ret);
}

static bool read_class(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_OPTIONAL("token", km_read_tokens, struct km_key_class, tokens),
        KM_OPTIONAL("label", read_labels, struct km_key_class, labels),
        KM_OPTIONAL("owner", km_read_text, struct km_key_class, owner),
        KM_OPTIONAL("purpose", km_read_text, struct km_key_class, purpose),
        KM_OPTIONAL("classification", km_read_text, struct km_key_class, classification),
        KM_OPTIONAL("algorithms", read_algorithm_list, struct km_key_class, algorithms),
        KM_OPTIONAL("require", read_requirements, struct km_key_class, require),
        KM_OPTIONAL("rotation", read_rotation, struct km_key_class, rotation),
        {.key = "destruction", .read = read_class_destruction},
        {0},
    };
    struct km_key_class *class = ret;

    class->position = node->key->position;
    return km_read_name(parser, node->key, &class->name) &&
           km_read_fields(parser, node, fields, class);
}

/* --- rules --- */

static bool read_rule(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("id", km_read_id, struct km_rule, id),
        KM_OPTIONAL("allow", km_read_allowed_actions, struct km_rule, selector.actions),
        KM_OPTIONAL("forbid", km_read_actions, struct km_rule, selector.actions),
        KM_SELECTOR_FIELDS(struct km_rule),
        KM_OPTIONAL("reason", km_read_text, struct km_rule, reason),
        {0},
    };
    struct km_rule *rule = ret;

    if (!km_read_fields(parser, node, fields, rule))
        return false;

    bool allows = km_node_get(node, "allow");
    rule->forbids = km_node_get(node, "forbid");
    rule->position = node->position;

    if (allows == rule->forbids)
        return km_parser_fail(parser, node, "%s must have either allow or forbid, and not both",
                              rule->id);
    if (rule->selector.who.n == 0)
        return km_parser_fail(
            parser, node, "%s has no who" KM_REMEDY "add a group, ROLE/NAME, or \"who: anyone\"",
            rule->id);
    if (rule->selector.until_ms != 0 && !rule->reason)
        return km_parser_fail(
            parser, node, "%s has an end date but no reason" KM_REMEDY "add a reason", rule->id);
    return true;
}

static bool read_rules(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_policy *policy = ret;

    policy->private->rules_position = node->key->position;
    policy->rules = km_read_entries(parser, node, KM_NODE_LIST, read_rule, sizeof(*policy->rules),
                                    &policy->n_rules);
    return policy->rules;
}

/* --- rate limits and quotas --- */

static bool read_rate(struct km_parser *parser, const struct km_node *node, uint64_t *ret_count,
                      uint64_t *ret_period_ms)
{
    km_parser_note_unit(parser, node);
    if (!km_parse_rate(node->text, ret_count, ret_period_ms) || *ret_period_ms > DAY_MS)
        return km_parser_expected(parser, node,
                                  "a rate such as 100/s, 20/m or 5/10m, over at most one day");
    return true;
}

static bool read_limit_rate(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_rate_limit *limit = ret;

    return read_rate(parser, node, &limit->count, &limit->period_ms);
}

static bool read_rate_limit(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("id", km_read_id, struct km_rate_limit, id),
        KM_OPTIONAL("action", km_read_actions, struct km_rate_limit, selector.actions),
        KM_SELECTOR_FIELDS(struct km_rate_limit),
        {.key = "rate", .read = read_limit_rate, .is_required = true},
        {0},
    };
    struct km_rate_limit *limit = ret;

    limit->position = node->position;
    limit->selector.actions = KM_ACTIONS_ALL;
    return km_read_fields(parser, node, fields, limit);
}

static bool read_mib_total(struct km_parser *parser, const struct km_node *node, void *ret)
{
    if (!km_read_count(parser, node, ret))
        return false;
    if (*(uint32_t *)ret > MIB_TOTAL_MAX)
        return km_parser_expected(parser, node,
                                  "at most 3000, so that the state can be sent to a new server");
    return true;
}

static bool read_quotas(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_OPTIONAL("tokens_per_identity", km_read_count, struct km_quotas, tokens_per_identity),
        KM_OPTIONAL("objects_per_identity", km_read_count, struct km_quotas, objects_per_identity),
        KM_OPTIONAL("mib_per_identity", km_read_count, struct km_quotas, mib_per_identity),
        KM_OPTIONAL("mib_total", read_mib_total, struct km_quotas, mib_total),
        {0},
    };

    return km_read_fields(parser, node, fields, ret);
}

/* --- approvers and approvals --- */

static bool parse_fingerprint(const char *text, uint8_t ret[KM_TLS_KEY_LEN])
{
    size_t prefix_len = strlen(FINGERPRINT_PREFIX);

    return strlen(text) == prefix_len + 2 * KM_TLS_KEY_LEN &&
           strncmp(text, FINGERPRINT_PREFIX, prefix_len) == 0 &&
           km_hex_decode(text + prefix_len, ret, KM_TLS_KEY_LEN);
}

static bool read_pinned_key(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_pinned_key *pinned = ret;

    if (!parse_fingerprint(node->text, pinned->key))
        return km_parser_expected(parser, node,
                                  "the fingerprint of a key: " FINGERPRINT_PREFIX
                                  " and 64 hexadecimal digits");
    return km_read_text(parser, node->key, &pinned->who);
}

/* Reads a mapping from identities of one `role`, which `expected` describes, to their keys. */
static struct km_pinned_key *read_pinned_keys(struct km_parser *parser, const struct km_node *node,
                                              enum km_role role, const char *expected,
                                              size_t *ret_n)
{
    struct km_pinned_key *keys =
        km_read_entries(parser, node, KM_NODE_MAPPING, read_pinned_key, sizeof(*keys), ret_n);

    for (size_t i = 0; keys && i < *ret_n; i++) {
        const struct km_node *entry = km_node_get(node, keys[i].who);
        enum km_role found;

        if (!km_parse_who(keys[i].who, &found) || found != role) {
            km_parser_expected(parser, entry->key, expected);
            return NULL;
        }

        for (size_t j = 0; j < i; j++) {
            if (memcmp(keys[i].key, keys[j].key, KM_TLS_KEY_LEN) == 0) {
                km_parser_fail(parser, entry,
                               "%s has the same key" KM_REMEDY "give each a separate key",
                               keys[j].who);
                return NULL;
            }
        }
    }

    return keys;
}

static bool read_approvers(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_policy *policy = ret;

    policy->approvers = read_pinned_keys(parser, node, KM_ROLE_OFFICER,
                                         "one officer, such as officer/ana", &policy->n_approvers);
    return policy->approvers != NULL;
}

static bool read_custodian_keys(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_pinned_custodians *custodians = ret;

    custodians->position = node->key->position;
    custodians->keys = read_pinned_keys(parser, node, KM_ROLE_CUSTODIAN,
                                        "one custodian, such as custodian/alice", &custodians->n);
    return custodians->keys != NULL;
}

static bool read_custodians(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("quorum", km_read_count, struct km_pinned_custodians, quorum),
        {.key = "keys", .read = read_custodian_keys, .is_required = true},
        {0},
    };
    const struct km_pinned_custodians *custodians = ret;

    if (!km_read_fields(parser, node, fields, ret))
        return false;
    if (custodians->quorum > custodians->n)
        return km_parser_fail(parser, km_node_get(node, "quorum"),
                              "the quorum exceeds the number of keys, %zu" KM_REMEDY
                              "add keys, or lower it",
                              custodians->n);
    return true;
}

static bool read_approval(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("id", km_read_id, struct km_approval_rule, id),
        KM_REQUIRED("action", km_read_actions, struct km_approval_rule, selector.actions),
        KM_SELECTOR_FIELDS(struct km_approval_rule),
        KM_REQUIRED("by", km_read_who, struct km_approval_rule, by),
        KM_REQUIRED("need", km_read_count, struct km_approval_rule, need),
        KM_OPTIONAL("within", km_read_duration, struct km_approval_rule, within_ms),
        {0},
    };
    const struct km_policy *policy = parser->policy;
    struct km_approval_rule *approval = ret;

    approval->position = node->position;
    approval->within_ms = DAY_MS;
    if (!km_read_fields(parser, node, fields, approval))
        return false;

    uint64_t refused = approval->selector.actions & KM_ACTIONS_WITHOUT_APPROVAL;
    if (refused && approval->selector.actions != KM_ACTIONS_ALL)
        return km_parser_fail(parser, km_node_get(node, "action"),
                              "%s can never need approval" KM_REMEDY
                              "list only other actions, or restrict it with a rule",
                              km_action_name(__builtin_ctzll(refused)));

    unsigned n_approvers = km_policy_count_approvers(policy, approval, NULL /* is_revoked */, NULL);
    if (n_approvers < approval->need)
        return km_parser_fail(parser, km_node_get(node, "need"),
                              "%s needs %u approvals, but only %u of those in \"by\" have a key in "
                              "approvers" KM_REMEDY "add their keys, or need fewer",
                              approval->id, approval->need, n_approvers);
    return true;
}

/* --- alerts --- */

const char *const km_alert_kinds[KM_N_ALERT_KINDS + 1] = {
    [KM_ALERT_OUTSIDE_HOURS] = "outside-hours",
    [KM_ALERT_NEW_NETWORK] = "new-network",
    [KM_ALERT_RATE] = "rate",
    [KM_ALERT_FAILED_DECRYPTIONS] = "failed-decryptions",
    [KM_ALERT_DENIALS] = "denials",
    [KM_ALERT_EXPORT] = "export",
};

static bool read_alert_kind(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_word(parser, node, km_alert_kinds, ret);
}

static bool read_alert_rate(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_alert_rule *alert = ret;

    return read_rate(parser, node, &alert->count, &alert->period_ms);
}

/* Checks that an alert has `key` exactly if its kind uses it. */
static bool check_alert_key(struct km_parser *parser, const struct km_node *node, const char *key,
                            bool is_used)
{
    const struct km_node *value = km_node_get(node, key);
    const char *kind = km_node_get(node, "when")->text;

    if (is_used && !value)
        return km_parser_fail(parser, node, "\"when: %s\" needs the key \"%s\"" KM_REMEDY "add it",
                              kind, key);
    if (!is_used && value)
        return km_parser_fail(parser, value,
                              "has no effect with \"when: %s\"" KM_REMEDY "remove it", kind);
    return true;
}

static bool read_alert(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("id", km_read_id, struct km_alert_rule, id),
        KM_REQUIRED("when", read_alert_kind, struct km_alert_rule, kind),
        KM_OPTIONAL("action", km_read_actions, struct km_alert_rule, selector.actions),
        KM_SELECTOR_FIELDS(struct km_alert_rule),
        KM_OPTIONAL("usual_hours", km_read_hours, struct km_alert_rule, usual_hours),
        {.key = "rate", .read = read_alert_rate},
        KM_OPTIONAL("block", km_read_bool, struct km_alert_rule, blocks),
        {0},
    };
    struct km_alert_rule *alert = ret;

    alert->position = node->position;
    alert->selector.actions = KM_ACTIONS_ALL;
    if (!km_read_fields(parser, node, fields, alert))
        return false;

    bool counts = alert->kind == KM_ALERT_RATE || alert->kind == KM_ALERT_FAILED_DECRYPTIONS ||
                  alert->kind == KM_ALERT_DENIALS;
    return check_alert_key(parser, node, "rate", counts) &&
           check_alert_key(parser, node, "usual_hours", alert->kind == KM_ALERT_OUTSIDE_HOURS);
}

/* --- audit --- */

static bool read_when_full(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const char *const words[] = {[false] = "drop-oldest", [true] = "stop", NULL};
    unsigned index = 0;

    if (!km_read_word(parser, node, words, &index))
        return false;

    *(bool *)ret = index;
    return true;
}

/* Demands a week, so that a change of the policy cannot erase recent evidence. */
static bool read_retention(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_long_duration(parser, node, ret) &&
           (*(uint64_t *)ret >= 7 * DAY_MS || km_parser_expected(parser, node, "at least 7d"));
}

static bool read_audit_quota(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_size(parser, node, ret) &&
           (*(uint64_t *)ret >= 1024 * 1024 || km_parser_expected(parser, node, "at least 1MiB"));
}

static bool read_protect(struct km_parser *parser, const struct km_node *node, void *ret)
{
    uint64_t *protect_ms = ret;

    if (strcmp(node->text, "none") == 0) {
        *protect_ms = 0;
        return true;
    }

    if (!km_read_long_duration(parser, node, ret))
        return false;
    if (*protect_ms < DAY_MS || *protect_ms > 3650 * DAY_MS)
        return km_parser_expected(parser, node, "1d to 3650d, or none");

    return true;
}

static bool read_audit(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_OPTIONAL("retention", read_retention, struct km_audit_settings, retention_ms),
        KM_OPTIONAL("quota", read_audit_quota, struct km_audit_settings, quota_bytes),
        KM_OPTIONAL("protect", read_protect, struct km_audit_settings, protect_ms),
        KM_OPTIONAL("when_full", read_when_full, struct km_audit_settings, stops_when_full),
        {0},
    };

    return km_read_fields(parser, node, fields, ret);
}

/* --- the policy --- */

/* A section can refer to those above it. */
static const struct km_field sections[] = {
    {.key = "format", .read = read_format, .is_required = true},
    KM_OPTIONAL("cluster", km_read_name, struct km_policy, cluster),
    {.key = "groups", .read = km_read_groups},
    {.key = "issuers", .read = km_read_issuers},
    {.key = "tokens", .read = read_token_entries},
    {.key = "algorithms", .read = read_algorithms},
    {KM_ARRAY("classes", KM_NODE_MAPPING, read_class, struct km_policy, classes)},
    {.key = "rules", .read = read_rules, .is_required = true},
    {KM_ARRAY("rate_limits", KM_NODE_LIST, read_rate_limit, struct km_policy, rate_limits)},
    KM_OPTIONAL("quotas", read_quotas, struct km_policy, quotas),
    KM_OPTIONAL("destruction", read_destruction, struct km_policy, undo_ms, .level = 2),
    {.key = "approvers", .read = read_approvers},
    {KM_ARRAY("approvals", KM_NODE_LIST, read_approval, struct km_policy, approvals)},
    KM_OPTIONAL("custodians", read_custodians, struct km_policy, custodians),
    {KM_ARRAY("alerts", KM_NODE_LIST, read_alert, struct km_policy, alerts)},
    KM_OPTIONAL("audit", read_audit, struct km_policy, audit),
    {.key = "tests", .read = km_read_tests},
    {0},
};

static struct km_policy *policy_new(void)
{
    struct km_policy *policy = malloc(sizeof(*policy));
    struct km_policy_private *private = calloc(1, sizeof(*private));

    if (!policy || !private) {
        free(policy);
        free(private);
        return NULL;
    }

    *policy = defaults;
    policy->private = private;
    km_arena_init(&private->arena);
    return policy;
}

void km_policy_free(struct km_policy *policy)
{
    if (!policy)
        return;

    km_arena_fini(&policy->private->arena);
    free(policy->private);
    free(policy);
}

static enum km_err read_document(struct km_parser *parser, const char *text, size_t len)
{
    struct km_policy *policy = parser->policy;
    struct km_policy_private *private = policy->private;
    const struct km_node *root = NULL;

    KM_TRY(km_yaml_parse(text, len, &parser->scratch, &root, parser->error));
    if (!km_read_fields(parser, root, sections, policy))
        return parser->err;

    KM_TRY(km_rule_index_init(&private->allow_index, policy, false /* forbids */, &private->arena));
    return km_rule_index_init(&private->forbid_index, policy, true /* forbids */, &private->arena);
}

static enum km_err parse(const char *text, size_t len, bool is_stored, struct km_policy **ret,
                         struct km_error *error)
{
    struct km_parser parser = {.is_stored = is_stored, .error = error};
    enum km_err err = KM_ERR_NOMEM;

    if (len > KM_POLICY_TEXT_MAX)
        return km_fail_at(error, (struct km_position){1, 1},
                          "the policy is larger than %u KiB" KM_REMEDY
                          "combine rules with groups and patterns",
                          KM_POLICY_TEXT_MAX / 1024);

    km_arena_init(&parser.scratch);
    parser.policy = policy_new();
    if (parser.policy)
        err = read_document(&parser, text, len);
    km_arena_fini(&parser.scratch);

    if (err == KM_ERR_NOMEM)
        km_error_set(error, "1:1: out of memory");
    if (err != KM_OK) {
        km_policy_free(parser.policy);
        return err;
    }

    *ret = parser.policy;
    return KM_OK;
}

enum km_err km_policy_parse(const char *text, size_t len, struct km_policy **ret,
                            struct km_error *error)
{
    return parse(text, len, false /* is_stored */, ret, error);
}

enum km_err km_policy_load(const char *text, size_t len, struct km_policy **ret,
                           struct km_error *error)
{
    return parse(text, len, true /* is_stored */, ret, error);
}

enum km_err km_policy_check_level(const struct km_policy *policy, uint32_t level,
                                  struct km_error *error)
{
    if (policy->private->level <= level)
        return KM_OK;

    return km_fail_at(error, policy->private->level_position,
                      "this word needs feature level %u, but the cluster has level %u" KM_REMEDY
                      "remove it, or run `keymoot cluster upgrade`",
                      policy->private->level, level);
}
