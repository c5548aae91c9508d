/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of a policy that only the parser, the lookups and the checks use.
 */
#pragma once

#include "common/policy/check.h"
#include "common/util/arena.h"

#define KM_INDEX_KEY_MAX (2 * KM_NAME_MAX + 2) /* bytes of ROLE/NAME, including the NUL */

/* Finds the rules for an identity without reading those for other identities. */
struct km_rule_index {
    struct km_rule_index_entry *entries;
    size_t n_entries;
    bool has_prefix_of_len[KM_INDEX_KEY_MAX];
};

/* An entry of `tokens`. */
struct km_token_rule {
    struct km_patterns tokens;
    struct km_token_settings settings;
    bool has_separation;
    bool has_backend;
    bool has_local_use;
    struct km_position position;
};

/* An entry of `tests`. */
struct km_policy_test {
    struct km_position position;
    struct km_query query; /* now_ms is 0 if the test has no `at` */
    enum km_verdict_kind expected;
    const char *rule; /* or NULL */
};

struct km_policy_private {
    struct km_arena arena; /* all that the policy points to */
    uint32_t level;        /* the highest feature level of its words; 0 for the first release */
    struct km_position level_position;
    struct km_position rules_position;
    struct km_rule_index allow_index;
    struct km_rule_index forbid_index;
    struct km_token_rule *tokens;
    size_t n_tokens;
    struct km_policy_test *tests;
    size_t n_tests;
};

/* Fills a zeroed index with the policy's forbid rules or its allow rules. The index lives in
 * `arena` and borrows the rules. Errors: KM_ERR_NOMEM. */
enum km_err km_rule_index_init(struct km_rule_index *index, const struct km_policy *policy,
                               bool forbids, struct km_arena *arena) KM_CHECKED;

/* Writes one identity that `pattern` matches: each star becomes the digit 0. */
void km_pattern_example(const char *pattern, char ret[KM_INDEX_KEY_MAX]);

/* Returns the first rule in the policy that has one of `actions` and whose other conditions
 * `query` meets (borrowed), or NULL. */
const struct km_rule *km_rule_index_find(const struct km_rule_index *index,
                                         const struct km_query *query, uint64_t actions);

/* Checks that some officer can change the policy from `now_ms` on. Errors: as km_policy_check. */
enum km_err km_policy_check_lockout(const struct km_policy *policy, uint64_t now_ms,
                                    struct km_error *error) KM_CHECKED;

/* Checks that a JWT selects at most one key, and that no workload matches all JWTs of its issuer or
 * those of other customers. Errors: KM_ERR_CONF, with a position. */
enum km_err km_policy_check_issuers(const struct km_policy *policy,
                                    struct km_error *error) KM_CHECKED;

/* Reports each class that no object can get, because earlier classes match first. Returns their
 * number. The work is bounded, so a very large policy is checked only in part. */
size_t km_policy_report_shadowed(const struct km_policy *policy, km_finding_fn *report,
                                 void *context);

/* Reports the other entries that overlaps keep from applying, and warns if the policy is too
 * large for a full check. Returns the number of warnings. */
size_t km_policy_report_overlaps(const struct km_policy *policy, km_finding_fn *report,
                                 void *context);
