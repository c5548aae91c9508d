/* SPDX-License-Identifier: Apache-2.0
 *
 * The policy language: what the parser accepts and refuses, the lookups, and the lockout check.
 */
#include "tests/unit/unit.h"

#include "common/policy/check.h"
#include "common/policy/syntax.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define ARRAY_LEN(array) (sizeof(array) / sizeof((array)[0]))
#define MONDAY "2027-01-04T10:00:00Z"
#define DAY_MS (UINT64_C(24) * 3600 * 1000)

/* The first two lines of a policy, and the first three of one that officers can change. */
#define RULES "format: 1\nrules:\n"
#define HEAD RULES "- {id: o, who: officer/*, allow: all}\n"

#define KEY "sha256:00000000000000000000000000000000000000000000000000000000000000"
#define APPROVERS "approvers: {officer/a: " KEY "01, officer/b: " KEY "02}\n"

static uint64_t time_of(const char *text)
{
    uint64_t ms = 0;

    assert_true(km_parse_time(text, &ms));
    return ms;
}

static struct km_policy *parse(const char *text)
{
    struct km_policy *policy = NULL;
    struct km_error error = {0};

    if (km_policy_parse(text, strlen(text), &policy, &error) != KM_OK)
        fail_msg("%s in:\n%s", KM_ERROR_TEXT(&error), text);
    return policy;
}

static void assert_contains(const char *text, const char *part)
{
    if (!strstr(text, part))
        fail_msg("\"%s\" does not contain \"%s\"", text, part);
}

static void assert_refused(const char *text, const char *reason)
{
    struct km_policy *policy = NULL;
    struct km_error error = {0};

    if (km_policy_parse(text, strlen(text), &policy, &error) != KM_ERR_CONF)
        fail_msg("accepted:\n%.400s", text);
    assert_null(policy);
    assert_contains(KM_ERROR_TEXT(&error), reason);
}

/* Asserts that a policy passes its own tests and the lockout check. */
static void assert_passes(const char *text)
{
    struct km_policy *policy = parse(text);
    struct km_error error = {0};

    if (km_policy_check(policy, time_of(MONDAY), &error) != KM_OK)
        fail_msg("%s in:\n%s", KM_ERROR_TEXT(&error), text);
    km_policy_free(policy);
}

static void assert_check_fails(const char *text, const char *reason)
{
    struct km_policy *policy = parse(text);
    struct km_error error = {0};

    if (km_policy_check(policy, time_of(MONDAY), &error) != KM_ERR_CONF)
        fail_msg("passed:\n%.400s", text);
    assert_contains(KM_ERROR_TEXT(&error), reason);
    km_policy_free(policy);
}

/* Appends `n` copies of `line` to `text`, with each # replaced by the copy's number. */
static void repeat(char *text, const char *line, unsigned n)
{
    text += strlen(text);

    for (unsigned i = 0; i < n; i++)
        for (const char *c = line; *c; c++)
            text += *c == '#' ? sprintf(text, "%u", i) : sprintf(text, "%c", *c);
}

/* --- parsing --- */

static void sections_have_defaults(void **state)
{
    struct km_policy *policy = parse(HEAD);
    struct km_token_settings settings = km_policy_token_settings(policy, "any");

    (void)state;
    assert_null(policy->cluster);
    assert_int_equal(policy->algorithms.n, 1);
    assert_string_equal(policy->algorithms.items[0], "default");
    assert_int_equal(policy->quotas.objects_per_identity, 250000);
    assert_int_equal(policy->audit.retention_ms, 400 * DAY_MS);
    assert_int_equal(policy->audit.quota_bytes, UINT64_C(10) << 30);
    assert_false(policy->audit.stops_when_full);
    assert_int_equal(settings.separation, KM_SEPARATION_LINEAGE);
    assert_int_equal(settings.backend, KM_BACKEND_DEFAULT);
    assert_int_equal(settings.login_max_age_ms, 0);
    assert_int_equal(settings.local_use_ms, 1000);
    km_policy_free(policy);
}

static void sections_are_read(void **state)
{
    struct km_policy *policy =
        parse(HEAD APPROVERS "cluster: prod\n"
                             "algorithms: {retiring: [{name: rsa-2048, until: 2027-12-31}]}\n"
                             "rate_limits: [{id: r, rate: 5/10m}]\n"
                             "quotas: {mib_total: 70}\n"
                             "approvals: [{id: two, action: policy, by: officer/*, need: 2}]\n"
                             "alerts: [{id: d, when: denials, rate: 20/m, block: true}]\n"
                             "audit: {retention: 30d, quota: 300MiB, when_full: stop}\n");

    (void)state;
    assert_string_equal(policy->cluster, "prod");
    assert_int_equal(policy->retiring[0].until_ms, time_of("2028-01-01"));
    assert_int_equal(policy->rate_limits[0].count, 5);
    assert_int_equal(policy->rate_limits[0].period_ms, 600000);
    assert_int_equal(policy->quotas.mib_total, 70);
    assert_int_equal(policy->quotas.tokens_per_identity, 64);
    assert_int_equal(policy->approvers[1].key[KM_TLS_KEY_LEN - 1], 2);
    assert_int_equal(policy->approvals[0].within_ms, DAY_MS);
    assert_int_equal(policy->alerts[0].kind, KM_ALERT_DENIALS);
    assert_int_equal(policy->alerts[0].period_ms, 60000);
    assert_true(policy->alerts[0].blocks);
    assert_int_equal(policy->audit.quota_bytes, 300 << 20);
    assert_true(policy->audit.stops_when_full);
    km_policy_free(policy);
}

static void a_bad_file_gets_line_column_and_cause(void **state)
{
    static const char *const cases[][2] = {
        {"", "1:1: the policy is empty"},
        {"rules: []", "1:1: policy: the key \"format\" is missing"},
        {"format: 2\nrules: []", "1:9: format: found \"2\""},
        {HEAD "rule: []", "4:1: policy: unknown key \"rule\"; expected one of format, cluster"},
        {HEAD "format: 1", "4:1: duplicate key \"format\"; merge it with the one in line 1"},
        {HEAD "---\nformat: 1", "4:1: a second YAML document"},
        {HEAD "cluster: &a x", "4:10: YAML anchors"},
        {HEAD "cluster: *a", "4:10: YAML anchors"},
        {HEAD "cluster: !!str x", "4:10: YAML anchors"},
        {"%YAML 1.1\n---\n" HEAD, "1:1: YAML directives"},
        {HEAD "cluster: [[[[[[[[[x]]]]]]]]]", "4:18: nested more than 9"},
        {HEAD "cluster: [a\n", "5:1: invalid YAML"},
        {HEAD "# \xc3\xa9\x1b[2K", "4:4: control character"},
        {HEAD "# \xe2\x80\xae\xe2\x80\xac", "4:3: control character"},
        {HEAD "# \xff", "4:3: control character"},
        {HEAD "#\r\n", "4:2: carriage returns"},
        {HEAD "cluster:\tx", "4:9: tabs"},
        {HEAD "cluster: \"a\\0b\"", "4:10: the value contains"},
        {HEAD "cluster: \"\\u202e\"", "4:10: the value contains"},
        {HEAD "cluster:", "cluster: found no value"},
        {HEAD "groups: {a: [b], b: [a]}", "4:14: a: unknown group \"b\""},
        {HEAD "groups: {a: []}", "4:13: a: the list is empty"},
        {HEAD "groups: {anyone: client/a}", "anyone is built in"},
        {HEAD "- {id: o, who: anyone, allow: all}", "4:8: id: \"o\" is also used in line 3"},
        {HEAD "alerts: [{id: o, when: export}]", "\"o\" is also used in line 3"},
        {HEAD "- {id: role, who: anyone, allow: all}", "built-in rule"},
        {HEAD "- {id: a, allow: all}", "4:3: rules: a has no who"},
        {HEAD "- {id: a, who: anyone}", "either allow or forbid"},
        {HEAD "- {id: a, who: anyone, allow: all, forbid: sign}", "either allow or forbid"},
        {HEAD "- {id: a, who: anyone, allow: []}", "allow: the list is empty"},
        {HEAD "- {id: a, who: anyone, allow: [sing]}", "4:32: allow: found \"sing\""},
        {HEAD "- {id: a, who: user/x, allow: all}", "who: found \"user/x\""},
        {HEAD "- {id: a, who: client/App, allow: all}", "who: found \"client/App\""},
        {HEAD "quotas: {mib_total: 010}", "found \"010\""},
        {HEAD "quotas: {mib_total: 3001}", "at most 3000"},
        {HEAD "quotas: {mib_total: 0}", "found \"0\""},
        {HEAD "quotas: {mib_total: 4294967297}", "found \"4294967297\""},
        {HEAD "audit: {retention: 400}", "expected a duration"},
        {HEAD "audit: {quota: 10GB}", "expected a size"},
        {HEAD "audit: {quota: 999999999TiB}", "expected a size"},
        {HEAD "rate_limits: [{id: r, rate: 100}]", "expected a rate"},
        {HEAD "rate_limits: [{id: r, rate: 1/0s}]", "expected a rate"},
        {HEAD "rate_limits: [{id: r, rate: 1/2d}]", "expected a rate"},
        {HEAD "alerts: [{id: a, when: rate}]", "needs the key \"rate\""},
        {HEAD "alerts: [{id: a, when: export, rate: 1/s}]", "rate: has no effect"},
        {HEAD "approvers: {client/a: " KEY "01}", "expected one officer"},
        {HEAD "approvers: {officer/a: " KEY "}", "expected the fingerprint"},
        {HEAD "approvers: {officer/a: " KEY "01, officer/b: " KEY "01}", "has the same key"},
        {HEAD APPROVERS "approvals: [{id: a, action: policy, by: officer/a, need: 2}]", "only 1"},
        {HEAD APPROVERS "approvals: [{id: a, action: suspend, by: anyone, need: 1}]",
         "suspend can never need approval"},
        {HEAD APPROVERS "approvals: [{id: a, action: use, by: anyone, need: 1}]",
         "sign can never need approval"},
        {HEAD "tests: [{who: client/a, action: sign, expect: deny}]", "name the token"},
        {HEAD "tests: [{who: officer/a, action: policy, token: t, expect: deny}]", "leave out"},
    };

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(cases); i++)
        assert_refused(cases[i][0], cases[i][1]);
}

static void a_doubtful_condition_is_refused(void **state)
{
    static const char *const cases[][2] = {
        {"token: []", "the list is empty"},
        {"from: []", "the list is empty"},
        {"hours: []", "the list is empty"},
        {"except: []", "the list is empty"},
        {"token: ", "found no value"},
        {"token: {a: b}", "found a mapping"},
        {"token: [[a]]", "found a list"},
        {"token: \"web \"", "trailing spaces"},
        {"token: a*a*a*a*a*", "at most four"},
        {"class: tls", "unknown class \"tls\""},
        {"owner_only: yes", "true or false"},
        {"from: 192.0.2.7/24", "host bits"},
        {"from: 2001:db8::1/64", "host bits"},
        {"from: 192.0.2.0/33", "expected an address"},
        {"from: 192.0.02.0/24", "expected an address"},
        {"hours: Mon-Fri 06-20", "expected days"},
        {"hours: 06-06 UTC", "expected days"},
        {"hours: 06-25 UTC", "expected days"},
        {"until: 2027-01-15", "no reason"},
        {"until: 2027-02-30, reason: x", "expected a date"},
        {"until: 2027-01-15T10:00:00, reason: x", "expected a date"},
        {"until: 1970-01-01T00:00:00Z, reason: x", "expected a date"},
    };
    char text[256];

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(cases); i++) {
        snprintf(text, sizeof(text), HEAD "- {id: a, who: anyone, allow: all, %s}", cases[i][0]);
        assert_refused(text, cases[i][1]);
    }
}

static void hostile_sizes_are_refused(void **state)
{
    static char text[2 * KM_POLICY_TEXT_MAX];

    (void)state;
    repeat(text, "[", KM_POLICY_TEXT_MAX);
    assert_refused(text, "nested more than");
    repeat(text, "[", 1);
    assert_refused(text, "larger than 256 KiB");

    strcpy(text, HEAD "groups:\n");
    repeat(text, " g#: client/a\n", 513);
    assert_refused(text, "more than 512 entries");

    /* Each group is twice as large as the one before. */
    strcpy(text, HEAD "groups:\n g0: client/a\n");
    for (unsigned i = 0; i < 60; i++)
        sprintf(text + strlen(text), " g%u: [g%u, g%u]\n", i + 1, i, i);
    assert_refused(text, "once its groups are expanded");

    strcpy(strstr(text, " g15:"), "tests:\n");
    repeat(text, "- {who: client/a#, action: policy, expect: deny}\n", 3100);
    assert_refused(text, "can have at most 3051 tests");

    strcpy(text, RULES);
    repeat(text, "- {id: a#, who: officer/a#, allow: all}\n", 1000);
    repeat(text, "- {id: f, who: anyone, forbid: all}\n", 1);
    assert_check_fails(text, "too complex");
}

/* --- lookups --- */

static void stars_match_any_run_of_characters(void **state)
{
    static const struct {
        const char *pattern;
        const char *text;
        bool matches;
    } cases[] = {
        {"web", "web", true},      {"web", "web1", false},    {"web", "we", false},
        {"*", "", true},           {"web-*", "web-", true},   {"web-*", "xweb-1", false},
        {"*-a", "x-a-a", true},    {"*-a", "x-ab", false},    {"a*a", "a", false},
        {"a**b*c", "abcbc", true}, {"*ab*ba*", "aba", false}, {"a?", "ab", false},
    };

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(cases); i++) {
        const char *pattern = cases[i].pattern;

        if (km_patterns_match(&(struct km_patterns){&pattern, 1}, cases[i].text) !=
            cases[i].matches)
            fail_msg("pattern %s, text %s", pattern, cases[i].text);
    }
}

static void forbid_wins_and_the_first_match_is_named(void **state)
{
    (void)state;
    assert_passes(
        HEAD "- {id: wide, who: client/*, allow: sign}\n"
             "- {id: exact, who: client/web, allow: use}\n"
             "- {id: prefix, who: client/w*b, allow: all}\n"
             "- {id: never, who: anyone, except: client/wb, forbid: decrypt}\n"
             "tests:\n"
             "- {who: client/web, action: sign, token: t, expect: allow, rule: wide}\n"
             "- {who: client/web, action: derive, token: t, expect: allow, rule: exact}\n"
             "- {who: client/web, action: create, token: t, expect: allow, rule: prefix}\n"
             "- {who: client/web, action: decrypt, token: t, expect: deny, rule: never}\n"
             "- {who: client/wb, action: decrypt, token: t, expect: allow, rule: prefix}\n"
             "- {who: client/web2, action: derive, token: t, expect: deny, rule: default-deny}\n"
             "- {who: client/web, action: backup, expect: deny, rule: role}\n");
}

static void conditions_have_exact_bounds(void **state)
{
    static const char *const cases[][3] = {
        {"from: 192.0.2.64/26", "from: 192.0.2.127", "from: 192.0.2.128"},
        {"from: 192.0.2.64/26", "from: 192.0.2.64", "from: 192.0.2.63"},
        {"from: 0.0.0.0/0", "from: 203.0.113.1", "from: 2001:db8::1"},
        {"from: 2001:db8::/32", "from: 2001:db8::1", "owner: false"},
        {"hours: Mon-Fri 06-20 UTC", "at: 2027-01-04T06:00:00Z", "at: 2027-01-04T05:59:59Z"},
        {"hours: Mon-Fri 06-20 UTC", "at: 2027-01-08T19:59:59Z", "at: 2027-01-08T20:00:00Z"},
        {"hours: Sun 22-06 UTC", "at: 2027-01-04T05:00:00Z", "at: 2027-01-03T05:00:00Z"},
        {"hours: [Wed UTC, Sat-Mon UTC]", "at: 2027-01-04T23:00:00Z", "at: 2027-01-05"},
        {"until: 2027-01-15", "at: 2027-01-15T23:59:59Z", "at: 2027-01-16"},
        {"until: 2027-01-15T12:00:00Z", "at: 2027-01-15T11:59:59Z", "at: 2027-01-15T12:00:00Z"},
        {"owner_only: true", "owner: true", "owner: false"},
        {"class: \"*\"", "class: c", "owner: false"},
    };
    char text[512];

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(cases); i++) {
        snprintf(text, sizeof(text),
                 HEAD "- {id: a, who: client/a, allow: sign, reason: x, %s}\n"
                      "classes: {c: {}}\n"
                      "tests:\n"
                      "- {who: client/a, action: sign, token: t, expect: allow, %s}\n"
                      "- {who: client/a, action: sign, token: t, expect: deny, %s}\n",
                 cases[i][0], cases[i][1], cases[i][2]);
        assert_passes(text);
    }
}

static bool sees(const struct km_policy *policy, const char *who, const char *token,
                 const char *class)
{
    const struct km_query query = {.who = who, .token = token, .class = class};
    const struct km_rule *rule = km_policy_find_visibility_rule(policy, &query);

    return rule && !rule->forbids;
}

static void a_caller_sees_only_where_it_may_act(void **state)
{
    struct km_policy *policy =
        parse(HEAD "- {id: a, who: client/maker, allow: create-token}\n"
                   "- {id: b, who: client/shop, allow: encrypt, class: card}\n"
                   "- {id: c, who: client/root, allow: all}\n"
                   "- {id: d, who: client/root, forbid: all, class: card}\n"
                   "- {id: e, who: client/root, forbid: all, token: hr}\n"
                   "- {id: f, who: client/web, allow: [sign, verify, inspect]}\n"
                   "- {id: g, who: client/web, forbid: sign}\n"
                   "- {id: h, who: client/web, forbid: verify, token: pay}\n"
                   "classes: {card: {token: pay}}\n");

    (void)state;
    assert_false(sees(policy, "client/maker", "pay", NULL));

    assert_true(sees(policy, "client/shop", "pay", NULL));
    assert_true(sees(policy, "client/shop", "pay", "card"));
    assert_false(sees(policy, "client/shop", "pay", ""));
    assert_false(sees(policy, "client/shop", "web", NULL));

    assert_true(sees(policy, "client/root", "pay", NULL));
    assert_false(sees(policy, "client/root", "pay", "card"));
    assert_false(sees(policy, "client/root", "hr", NULL));

    /* A client cannot inspect, so that action reveals nothing. */
    assert_true(sees(policy, "client/web", "web", NULL));
    assert_false(sees(policy, "client/web", "pay", NULL));
    km_policy_free(policy);
}

static void the_first_entry_gives_the_class_and_each_setting(void **state)
{
    struct km_policy *policy = parse(HEAD "classes:\n"
                                          "  card: {token: pay, label: [card-*, pan]}\n"
                                          "  other: {token: p*}\n"
                                          "tokens:\n"
                                          "- {token: pay, separation: off}\n"
                                          "- {token: p*, separation: strict, backend: hsm}\n");

    (void)state;
    assert_string_equal(km_policy_classify(policy, "pay", "card-\0\xff", 7)->name, "card");
    assert_string_equal(km_policy_classify(policy, "pay", "pan\0", 4)->name, "other");
    assert_string_equal(km_policy_classify(policy, "pay", NULL, 0)->name, "other");
    assert_null(km_policy_classify(policy, "web", "pan", 3));

    assert_int_equal(km_policy_token_settings(policy, "pay").separation, KM_SEPARATION_OFF);
    assert_int_equal(km_policy_token_settings(policy, "pay").backend, KM_BACKEND_HSM);
    assert_int_equal(km_policy_token_settings(policy, "pki").separation, KM_SEPARATION_STRICT);
    km_policy_free(policy);
}

/* --- checks --- */

static void a_failing_test_is_refused(void **state)
{
    (void)state;
    assert_check_fails(HEAD "tests: [{who: client/a, action: sign, token: t, expect: allow}]",
                       "4:9: test failed: client/a sign: expected allow, got deny");
    assert_check_fails(HEAD "tests: [{who: officer/a, action: policy, expect: allow, rule: x}]",
                       "expected allow by rule x, got allow by rule o");
    assert_check_fails(HEAD APPROVERS "approvals: [{id: a, action: policy, by: anyone, need: 1}]\n"
                                      "tests: [{who: officer/a, action: policy, expect: allow}]",
                       "got approval by rule a");
}

static void the_id_destruction_is_reserved(void **state)
{
    static const char text[] = HEAD "- {id: destruction, who: client/a, allow: all}";
    struct km_policy *policy = NULL;
    struct km_error error = {0};

    (void)state;
    assert_int_not_equal(km_policy_parse(text, strlen(text), &policy, &error), KM_OK);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "built-in rule"));
}

static void a_policy_that_locks_out_the_officers_is_refused(void **state)
{
    static const char *const texts[] = {
        "format: 1\nrules: []",
        RULES "- {id: o, who: operator/*, allow: all}",
        RULES "- {id: o, who: officer/*, allow: policy}",
        RULES "- {id: o, who: officer/*, allow: inspect}",
        RULES "- {id: o, who: officer/a, allow: policy}\n- {id: p, who: officer/b, allow: inspect}",
        RULES "- {id: o, who: officer/*, allow: all, until: 2099-01-01, reason: x}",
        RULES "- {id: o, who: officer/*, allow: all, token: \"*\"}",
        RULES "- {id: o, who: officer/*, allow: all, owner_only: true}",
        RULES "- {id: o, who: officer/*, allow: all, class: c}\nclasses: {c: {}}",
        RULES "- {id: o, who: anyone, except: officer/*, allow: all}",
        HEAD "- {id: f, who: anyone, forbid: policy}",
        HEAD "- {id: f, who: anyone, except: client/a, forbid: inspect}",
        HEAD "- {id: f, who: anyone, forbid: all, until: 2027-01-05, reason: x}",
        HEAD "- {id: f, who: anyone, forbid: all, from: [0.0.0.0/1, 128.0.0.0/1]}",
        HEAD "- {id: f, who: anyone, forbid: all, from: \"::/0\"}",
        HEAD "- {id: f, who: anyone, forbid: all, hours: Mon-Fri UTC}\n"
             "- {id: g, who: anyone, forbid: all, hours: Sat-Sun UTC}",
        RULES "- {id: o, who: officer/*, allow: all, from: 10.1.0.0/16}\n"
              "- {id: f, who: anyone, forbid: all, from: 10.0.0.0/8}",
        HEAD APPROVERS "approvals: [{id: a, action: policy, by: anyone, need: 2, within: 1s}]",
        RULES "- {id: o, who: officer/a, allow: all}\n" APPROVERS
              "approvals: [{id: a, action: policy, by: anyone, need: 2}]",
    };

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(texts); i++)
        assert_check_fails(texts[i], "would lock out the officers");
}

static void restrictions_that_leave_one_way_in_are_accepted(void **state)
{
    static const char *const texts[] = {
        km_starter_policy,
        RULES "- {id: o, who: anyone, allow: all}",
        RULES "- {id: o, who: officer/a, allow: all, from: 2001:db8::1, hours: Sun 03-04 UTC}",
        HEAD "- {id: f, who: anyone, except: officer/a, forbid: all}",
        HEAD "- {id: f, who: anyone, forbid: all, token: \"*\"}",
        HEAD "- {id: f, who: anyone, forbid: all, until: 2027-01-03, reason: x}",
        HEAD "- {id: f, who: anyone, forbid: all, from: [0.0.0.0/1, 128.0.0.0/2]}",
        HEAD "- {id: f, who: anyone, forbid: all, hours: Mon-Sat UTC}",
        HEAD APPROVERS "approvals: [{id: a, action: policy, by: anyone, need: 2}]",
    };

    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(texts); i++)
        assert_passes(texts[i]);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(sections_have_defaults),
        cmocka_unit_test(sections_are_read),
        cmocka_unit_test(a_bad_file_gets_line_column_and_cause),
        cmocka_unit_test(a_doubtful_condition_is_refused),
        cmocka_unit_test(hostile_sizes_are_refused),
        cmocka_unit_test(stars_match_any_run_of_characters),
        cmocka_unit_test(forbid_wins_and_the_first_match_is_named),
        cmocka_unit_test(conditions_have_exact_bounds),
        cmocka_unit_test(a_caller_sees_only_where_it_may_act),
        cmocka_unit_test(the_first_entry_gives_the_class_and_each_setting),
        cmocka_unit_test(a_failing_test_is_refused),
        cmocka_unit_test(the_id_destruction_is_reserved),
        cmocka_unit_test(a_policy_that_locks_out_the_officers_is_refused),
        cmocka_unit_test(restrictions_that_leave_one_way_in_are_accepted),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
