/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the policy parser and the checks. A refusal must have a position and be printable. For an
 * accepted policy, the index must find the same rules as a scan of all of them.
 */
#include "tests/fuzz/fuzz.h"

#include "common/policy/check.h"
#include "common/util/sanitize.h"

#include <stdio.h>
#include <string.h>

#define NOW_MS UINT64_C(1799056800000) /* 2027-01-04T10:00:00Z */
#define KEY "sha256:00000000000000000000000000000000000000000000000000000000000000"
#define HEAD "format: 1\nrules:\n  - {id: o, who: officer/*, allow: all}\n"

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char *const texts[] = {
        km_starter_policy,
        HEAD "  - {id: a, who: [web, client/db], except: client/web-2, allow: [use], token: w*b}\n"
             "  - id: b\n    who: anyone\n    forbid: [export, sign]\n    class: card\n"
             "    until: 2027-01-15\n    reason: >\n      folded\n      text\n"
             "groups: {web: [client/web-*], more: [web, anyone]}\n"
             "classes: {card: {token: web, label: \"*card-*\", owner: x, algorithms: aes-256}}\n"
             "tests: [{who: client/web-1, action: sign, token: web, class: card, owner: true,\n"
             "         from: 192.0.2.7, at: 2027-01-04T10:00:00Z, expect: deny, rule: b}]\n",
        HEAD "  - {id: a, who: anyone, forbid: all, from: [0.0.0.0/1, 2001:db8::/32],\n"
             "     hours: [Mon-Fri 06-20 UTC, 22-02 UTC]}\n"
             "approvers: {officer/a: " KEY "01, officer/b: " KEY "02}\n"
             "approvals: [{id: two, action: [policy], by: officer/*, need: 2, within: 24h}]\n",
        HEAD "cluster: prod\n"
             "tokens: [{token: web, separation: strict, backend: hsm, login_max_age: 12h,\n"
             "          local_use: 5s}]\n"
             "algorithms: {allow: [default], retiring: [{name: rsa-2048, until: 2027-12-31}]}\n"
             "rate_limits: [{id: r, who: client/*, action: decrypt, rate: 5/10m}]\n"
             "quotas: {tokens_per_identity: 64, mib_total: 900}\n"
             "alerts: [{id: n, when: outside-hours, usual_hours: Sat UTC},\n"
             "         {id: d, when: denials, rate: 20/m, block: true}]\n"
             "audit: {retention: 400d, quota: 10GiB, protect: 7d, when_full: stop}\n",
        HEAD "issuers:\n  ci:\n    url: https://gitlab.com\n    audience: keymoot\n"
             "    keys: [{kid: a, kty: EC, crv: P-256, alg: ES256, use: sig,\n"
             "            x: axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY,\n"
             "            y: T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU}]\n"
             "    workloads: [{claims: {project_path: a/*, b: {c: [d, e]}}, client: web,\n"
             "                 lifetime: 5m, without_pin: [web]}]\n",
        "%YAML 1.1\n---\na: &x !!str b\nc: *x\n---\n? [a]\n: \"\\u202e\"\n",
        "[[[[[[[[[[{a: {b: c}}]]]]]]]]]]",
        "",
    };

    for (size_t i = 0; i < ARRAY_LEN(texts); i++)
        add(texts[i], strlen(texts[i]));
}

static void check_message(void *context, const struct km_error *finding)
{
    const char *message = KM_ERROR_TEXT(finding);
    unsigned line = 0;
    unsigned column = 0;

    (void)context;
    assert(sscanf(message, "%u:%u: ", &line, &column) == 2 && line > 0 && column > 0);
    assert(km_is_printable(message));
}

static const struct km_rule *scan(const struct km_policy *policy, const struct km_query *query)
{
    const struct km_rule *allow = NULL;

    for (size_t i = 0; i < policy->n_rules; i++) {
        const struct km_rule *rule = &policy->rules[i];

        if (!km_selector_matches(&rule->selector, query))
            continue;
        if (rule->forbids)
            return rule;
        if (!allow)
            allow = rule;
    }

    return allow;
}

static void check_lookups(const struct km_policy *policy, const char *who)
{
    static const uint8_t address[KM_ADDRESS_LEN] = {[10] = 0xff, 0xff, 192, 0, 2, 7};
    struct km_query query = {
        .who = who, .token = "web", .class = "card", .address = address, .now_ms = NOW_MS};

    for (query.action = 0; query.action < KM_N_ACTIONS; query.action++) {
        assert(km_policy_find_rule(policy, &query) == scan(policy, &query));
        assert(km_policy_evaluate(policy, &query).rule_id);
    }
}

int fuzz_input(const uint8_t *data, size_t len)
{
    static const char *const callers[] = {"client/web-1", "client/db", "officer/a", "operator/ops"};
    struct km_policy *policy = NULL;
    struct km_error error = {0};

    if (km_policy_parse((const char *)data, len, &policy, &error) != KM_OK) {
        assert(!policy);
        check_message(NULL, &error);
        return 0;
    }

    size_t n_errors = km_policy_report_errors(policy, NOW_MS, check_message, NULL);
    assert((n_errors == 0) == (km_policy_check(policy, NOW_MS, &error) == KM_OK));
    km_policy_report_warnings(policy, NOW_MS, check_message, NULL);

    for (size_t i = 0; i < ARRAY_LEN(callers); i++)
        check_lookups(policy, callers[i]);
    km_policy_classify(policy, "web", data, len);
    km_policy_token_settings(policy, "web");

    km_policy_free(policy);
    return 0;
}
