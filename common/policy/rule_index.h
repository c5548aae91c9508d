/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the rules for an identity without reading those for other identities. Immutable once
 * built; any thread.
 */
#ifndef KM_COMMON_POLICY_RULE_INDEX_H
#define KM_COMMON_POLICY_RULE_INDEX_H

#include "common/policy/policy.h"
#include "common/util/arena.h"

#define KM_INDEX_KEY_MAX (2 * KM_NAME_MAX + 2) /* bytes of ROLE/NAME, including the NUL */

struct km_rule_index {
    struct km_rule_index_entry *entries;
    size_t n_entries;
    bool has_prefix_of_len[KM_INDEX_KEY_MAX];
};

/* Fills a zeroed index with the policy's forbid rules or its allow rules. The index lives in
 * `arena` and borrows the rules. Errors: KM_ERR_NOMEM. */
enum km_err km_rule_index_init(struct km_rule_index *index, const struct km_policy *policy,
                               bool forbids, struct km_arena *arena) KM_CHECKED;

/* Returns the first rule in the policy that has one of `actions` and whose other conditions
 * `query` meets (borrowed), or NULL. */
const struct km_rule *km_rule_index_find(const struct km_rule_index *index,
                                         const struct km_query *query, uint64_t actions);

#endif
