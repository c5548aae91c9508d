/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads groups and the keys of a selector. A name that can match nothing is an error, because a
 * misspelled forbid rule would otherwise be ignored. Any thread.
 */
#include "common/policy/parser.h"

#include "common/policy/action.h"
#include "common/policy/syntax.h"
#include "common/util/array.h"

#include <string.h>

#define ANYONE "anyone"
#define TOKEN_LABEL_MAX 32 /* bytes, PKCS#11 v3.2 3.2 */

/* --- identities and groups --- */

static const struct km_patterns *find_group(const struct km_parser *parser, const char *name)
{
    static const char *everything[] = {"*"};
    static const struct km_patterns anyone = {everything, 1};

    if (strcmp(name, ANYONE) == 0)
        return &anyone;

    for (size_t i = 0; i < parser->n_groups; i++)
        if (strcmp(parser->groups[i].name, name) == 0)
            return &parser->groups[i].members;
    return NULL;
}

/* True for ROLE/NAME, where NAME may contain stars. */
static bool is_identity_pattern(const char *text)
{
    char example[KM_INDEX_KEY_MAX];
    enum km_role role;

    km_pattern_example(text, example);
    return km_parse_who(example, &role);
}

/* Adds to the size_t `ret` the number of patterns that an item of `who` stands for. */
static bool count_who_item(struct km_parser *parser, const struct km_node *node, void *ret)
{
    const struct km_patterns *group = find_group(parser, node->text);

    if (!group && node->text[0] != '\0' && !strpbrk(node->text, "/*"))
        return km_parser_fail(
            parser, node,
            "unknown group \"%.64s\"" KM_REMEDY
            "define it in groups (before any group that uses it), or write ROLE/NAME",
            node->text);
    if (!group && !is_identity_pattern(node->text))
        return km_parser_expected(
            parser, node,
            "a group, " ANYONE ", or ROLE/NAME such as client/web-*, with "
            "the role client, kmip, operator, officer or auditor and the name in "
            "lowercase");

    size_t n = group ? group->n : 1;
    *(size_t *)ret += n;
    return km_parser_count_patterns(parser, node, n);
}

static bool add_who_item(struct km_parser *parser, const struct km_node *node, void *ret)
{
    const struct km_patterns *group = find_group(parser, node->text);
    struct km_patterns *who = ret;

    if (!group)
        return km_read_pattern(parser, node, &who->items[who->n++]);

    memcpy(who->items + who->n, group->items, group->n * sizeof(*group->items));
    who->n += group->n;
    return true;
}

bool km_read_who(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_patterns *who = ret;
    size_t n = 0;

    if (!km_read_each(parser, node, count_who_item, &n))
        return false;

    who->items = km_parser_alloc(parser, n, sizeof(*who->items));
    return who->items && km_read_each(parser, node, add_who_item, who);
}

bool km_read_groups(struct km_parser *parser, const struct km_node *node, void *ret)
{
    (void)ret;

    if (node->kind != KM_NODE_MAPPING)
        return km_parser_expected(parser, node, "a mapping such as {web: [client/web-*]}");

    parser->groups = km_parser_alloc(parser, node->n_children, sizeof(*parser->groups));
    if (!parser->groups)
        return false;

    /* A group can use only earlier groups, so there are no cycles. */
    for (const struct km_node *value = node->children; value; value = value->next) {
        struct km_group *group = &parser->groups[parser->n_groups];

        if (strcmp(value->key->text, ANYONE) == 0)
            return km_parser_fail(parser, value->key,
                                  ANYONE " is built in" KM_REMEDY "choose another name");
        if (!km_read_name(parser, value->key, &group->name) ||
            !km_read_who(parser, value, &group->members))
            return false;

        parser->n_groups++;
    }

    return true;
}

/* --- actions --- */

static const char *const action_words[] = {
#define KM_ACTION(id, name) name,
#include "common/policy/actions.def"
#undef KM_ACTION
    "use", "all", NULL};

static bool add_action(struct km_parser *parser, const struct km_node *node, void *ret)
{
    uint64_t *actions = ret;
    unsigned index = 0;

    if (!km_read_word(parser, node, action_words, &index))
        return false;

    if (index < KM_N_ACTIONS)
        *actions |= KM_ACTION_BIT(index);
    else if (strcmp(action_words[index], "use") == 0)
        *actions |= KM_ACTIONS_USE;
    else
        *actions |= KM_ACTIONS_ALL;
    return true;
}

bool km_read_actions(struct km_parser *parser, const struct km_node *node, void *ret)
{
    *(uint64_t *)ret = 0;
    return km_read_each(parser, node, add_action, ret);
}

/* What common jobs need. Only `allow` takes these, because forbidding a job's actions would also
 * stop other jobs. */
#define BIT(name) KM_ACTION_BIT(KM_ACTION_##name)
#define JOBS_LEVEL 5

static const struct job {
    const char *name;
    uint64_t actions;
} jobs[] = {
    {"manage-keys",
     BIT(CREATE) | BIT(IMPORT) | BIT(MODIFY) | BIT(ROTATE) | BIT(REVOKE) | BIT(DESTROY)},
    {"renew-certificates",
     BIT(SIGN) | BIT(IMPORT) | BIT(MODIFY) | BIT(ROTATE) | BIT(REVOKE) | BIT(DESTROY)},
    {"read-secrets", BIT(EXPORT)},
    {"write-secrets", BIT(CREATE) | BIT(MODIFY) | BIT(ROTATE) | BIT(DESTROY)},
};

/* `relay` gives the rights of other identities, and so would bypass the caller's forbid rules. */
static bool add_allowed_action(struct km_parser *parser, const struct km_node *node, void *ret)
{
    const size_t first_job = KM_COUNT(action_words) - 1;
    const char *words[KM_COUNT(action_words) + KM_COUNT(jobs)] = {};
    uint64_t actions = 0;
    unsigned index = 0;

    memcpy(words, action_words, sizeof(action_words));
    for (size_t i = 0; i < KM_COUNT(jobs); i++)
        words[first_job + i] = jobs[i].name;
    if (!km_read_word(parser, node, words, &index))
        return false;

    if (index >= first_job) {
        km_parser_need_level(parser, node, JOBS_LEVEL);
        actions = jobs[index - first_job].actions;
    } else if (!add_action(parser, node, &actions)) {
        return false;
    }

    *(uint64_t *)ret |= actions == KM_ACTIONS_ALL ? KM_ACTIONS_ALLOWED_BY_ALL : actions;
    return true;
}

bool km_read_allowed_actions(struct km_parser *parser, const struct km_node *node, void *ret)
{
    *(uint64_t *)ret = 0;
    return km_read_each(parser, node, add_allowed_action, ret);
}

/* --- tokens and classes --- */

static bool read_token(struct km_parser *parser, const struct km_node *node, void *ret)
{
    size_t len = strlen(node->text);
    size_t n_literal = 0;

    for (size_t i = 0; i < len; i++)
        n_literal += node->text[i] != '*';

    if (len == 0 || n_literal > TOKEN_LABEL_MAX || node->text[len - 1] == ' ')
        return km_parser_expected(parser, node,
                                  "a token label of 1 to 32 bytes, without trailing spaces");
    return km_read_pattern(parser, node, ret);
}

bool km_read_tokens(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_patterns(parser, node, read_token, ret);
}

bool km_read_class(struct km_parser *parser, const struct km_node *node, void *ret)
{
    const struct km_policy *policy = parser->policy;
    const struct km_patterns pattern = {ret, 1};

    if (!km_read_pattern(parser, node, ret))
        return false;

    for (size_t i = 0; i < policy->n_classes; i++)
        if (km_patterns_match(&pattern, policy->classes[i].name))
            return true;
    return km_parser_fail(parser, node, "unknown class \"%s\"" KM_REMEDY "define it in classes",
                          node->text);
}

bool km_read_classes(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_patterns(parser, node, km_read_class, ret);
}

/* --- networks and hours --- */

static bool has_host_bits(const struct km_network *network)
{
    for (unsigned bit = network->prefix_bits; bit < 8 * KM_ADDRESS_LEN; bit++)
        if (network->address[bit / 8] & (0x80 >> bit % 8))
            return true;
    return false;
}

static bool add_network(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_selector *selector = ret;
    struct km_network *network = &selector->networks[selector->n_networks++];

    if (!km_parse_network(node->text, network))
        return km_parser_expected(parser, node,
                                  "an address, or a network such as 192.0.2.0/24 or 2001:db8::/32");
    if (has_host_bits(network))
        return km_parser_fail(
            parser, node,
            "%s has host bits set" KM_REMEDY
            "write the network's first address, or leave out the prefix length for a single host",
            node->text);
    return km_parser_count_patterns(parser, node, 1);
}

bool km_read_networks(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_selector *selector = ret;
    size_t n = node->kind == KM_NODE_LIST ? node->n_children : 1;

    selector->networks = km_parser_alloc(parser, n, sizeof(*selector->networks));
    return selector->networks && km_read_each(parser, node, add_network, selector);
}

static bool add_hours(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_parse_hours(node->text, ret) ||
           km_parser_expected(parser, node,
                              "days, whole hours or both, such as Mon-Fri 06-20 UTC, Sat-Sun UTC "
                              "or 22-06 UTC");
}

bool km_read_hours(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_each(parser, node, add_hours, ret);
}
