/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds rules by identity, in a sorted array with an entry for each pattern in a rule's `who`. The
 * key is the text before the first star, or else the whole identity with its NUL. A lookup tries
 * the whole identity, and each of its prefixes that has the length of some key. Any thread.
 */
#include "common/policy/policy_private.h"

#include "common/policy/selector.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

struct km_rule_index_entry {
    const char *key;
    size_t key_len;
    const struct km_rule *rule;
};

static int compare_key(const struct km_rule_index_entry *entry, const char *key, size_t key_len)
{
    if (entry->key_len != key_len)
        return entry->key_len < key_len ? -1 : 1;
    return memcmp(entry->key, key, key_len);
}

/* Orders by key, and then by position in the policy. */
static int compare_entries(const void *left, const void *right)
{
    const struct km_rule_index_entry *a = left;
    const struct km_rule_index_entry *b = right;
    int order = compare_key(a, b->key, b->key_len);

    return order != 0 ? order : (a->rule > b->rule) - (a->rule < b->rule);
}

static void add_entry(struct km_rule_index *index, const struct km_rule *rule, const char *pattern)
{
    size_t len = strcspn(pattern, "*");

    assert(len < KM_INDEX_KEY_MAX);
    if (pattern[len] == '*')
        index->has_prefix_of_len[len] = true;
    else
        len++; /* the NUL */

    index->entries[index->n_entries++] = (struct km_rule_index_entry){pattern, len, rule};
}

enum km_err km_rule_index_init(struct km_rule_index *index, const struct km_policy *policy,
                               bool forbids, struct km_arena *arena)
{
    size_t n = 0;

    for (size_t i = 0; i < policy->n_rules; i++)
        if (policy->rules[i].forbids == forbids)
            n += policy->rules[i].selector.who.n;

    index->entries = km_arena_array(arena, n, sizeof(*index->entries));
    if (!index->entries)
        return KM_ERR_NOMEM;

    for (size_t i = 0; i < policy->n_rules; i++) {
        const struct km_rule *rule = &policy->rules[i];

        for (size_t j = 0; rule->forbids == forbids && j < rule->selector.who.n; j++)
            add_entry(index, rule, rule->selector.who.items[j]);
    }

    qsort(index->entries, n, sizeof(*index->entries), compare_entries);
    return KM_OK;
}

/* Returns the position of the first entry whose key is not less than `key`. */
static size_t lower_bound(const struct km_rule_index *index, const char *key, size_t key_len)
{
    size_t low = 0;
    size_t high = index->n_entries;

    while (low < high) {
        size_t middle = low + (high - low) / 2;

        if (compare_key(&index->entries[middle], key, key_len) < 0)
            low = middle + 1;
        else
            high = middle;
    }

    return low;
}

/* Like km_rule_index_find, among the entries whose key is the first `key_len` bytes of the
 * identity. */
static const struct km_rule *find_by_key(const struct km_rule_index *index, size_t key_len,
                                         const struct km_query *query, uint64_t actions)
{
    const struct km_rule *previous = NULL; /* a rule can have several entries with one key */

    for (size_t i = lower_bound(index, query->who, key_len); i < index->n_entries; i++) {
        const struct km_rule *rule = index->entries[i].rule;

        if (compare_key(&index->entries[i], query->who, key_len) != 0)
            break;
        if (rule != previous && (rule->selector.actions & actions) &&
            km_selector_matches_any_action(&rule->selector, query))
            return rule;

        previous = rule;
    }

    return NULL;
}

const struct km_rule *km_rule_index_find(const struct km_rule_index *index,
                                         const struct km_query *query, uint64_t actions)
{
    size_t who_len = strlen(query->who);
    const struct km_rule *first = find_by_key(index, who_len + 1 /* NUL */, query, actions);

    for (size_t len = 0; len <= who_len && len < KM_INDEX_KEY_MAX; len++) {
        if (!index->has_prefix_of_len[len])
            continue;

        const struct km_rule *rule = find_by_key(index, len, query, actions);
        if (rule && (!first || rule < first))
            first = rule;
    }

    return first;
}
