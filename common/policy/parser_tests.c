/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the section `tests`. check.c runs them. Any thread.
 */
#include "common/policy/parser.h"

#include "common/policy/syntax.h"

/* A test can compare each pattern of the policy once for each class, and servers run tests. */
#define TEST_WORK_MAX 100000000

static bool read_identity(struct km_parser *parser, const struct km_node *node, void *ret)
{
    enum km_role role;

    if (!km_parse_who(node->text, &role))
        return km_parser_expected(parser, node, "one identity, such as client/web-1");
    return km_read_text(parser, node, ret);
}

static bool read_action(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_parse_action(node->text, ret) ||
           km_parser_expected(parser, node, "one action, such as sign or create-token");
}

static bool read_class(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_name(parser, node, ret) && km_read_class(parser, node, ret);
}

static bool read_address(struct km_parser *parser, const struct km_node *node, void *ret)
{
    uint8_t *address = km_parser_alloc(parser, KM_ADDRESS_LEN, 1);
    if (!address)
        return false;

    *(const uint8_t **)ret = address;
    return km_parse_address(node->text, address) ||
           km_parser_expected(parser, node, "one address, such as 192.0.2.7");
}

static bool read_time(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_parse_time(node->text, ret) || km_parser_expected(parser, node, KM_TIME_SYNTAX);
}

static bool read_outcome(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_read_word(parser, node, km_verdict_names, ret);
}

static bool read_test(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("who", read_identity, struct km_policy_test, query.who),
        KM_REQUIRED("action", read_action, struct km_policy_test, query.action),
        KM_OPTIONAL("token", km_read_pattern, struct km_policy_test, query.token),
        KM_OPTIONAL("owner", km_read_bool, struct km_policy_test, query.is_owner),
        KM_OPTIONAL("class", read_class, struct km_policy_test, query.class),
        KM_OPTIONAL("from", read_address, struct km_policy_test, query.address),
        KM_OPTIONAL("at", read_time, struct km_policy_test, query.now_ms),
        KM_REQUIRED("expect", read_outcome, struct km_policy_test, expected),
        KM_OPTIONAL("rule", km_read_name, struct km_policy_test, rule),
        {0},
    };
    struct km_policy_test *test = ret;
    struct km_error cause = {0};

    test->position = node->position;
    if (!km_read_fields(parser, node, fields, test))
        return false;
    if (km_query_complete(&test->query, &cause) != KM_OK)
        return km_parser_fail_from(parser, node, &cause);
    return true;
}

bool km_read_tests(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_policy_private *private = ((struct km_policy *)ret)->private;
    size_t n_max = TEST_WORK_MAX / (parser->n_patterns + 1) / (parser->policy->n_classes + 1);

    /* Tests only decide whether a policy is accepted. */
    if (parser->is_stored)
        return true;

    if (node->n_children > n_max)
        return km_parser_fail(parser, node,
                              "a policy of this size can have at most %zu tests" KM_REMEDY
                              "remove tests, or replace long lists with patterns",
                              n_max);

    private->tests = km_read_entries(parser, node, KM_NODE_LIST, read_test, sizeof(*private->tests),
                                     &private->n_tests);
    return private->tests;
}
