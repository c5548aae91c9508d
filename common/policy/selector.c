/* SPDX-License-Identifier: Apache-2.0
 *
 * Matches a query against the conditions of an entry. Patterns are matched without backtracking,
 * because callers choose the labels. No state; any thread.
 */
#define _GNU_SOURCE /* memmem */
#include "common/policy/selector.h"

#include <string.h>

#define HOUR_MS (3600 * 1000)
#define EPOCH_HOUR_OF_WEEK (3 * 24) /* January 1, 1970 was a Thursday */

static bool pattern_matches(const char *pattern, const char *text, size_t len)
{
    const char *end = text + len;

    /* The part before the first star must start the text. */
    for (; *pattern != '*'; pattern++, text++) {
        if (*pattern == '\0')
            return text == end;
        if (text == end || *text != *pattern)
            return false;
    }

    /* Each part between two stars takes its first occurrence. */
    pattern++;
    for (const char *star; (star = strchr(pattern, '*')); pattern = star + 1) {
        size_t part_len = (size_t)(star - pattern);

        text = memmem(text, (size_t)(end - text), pattern, part_len);
        if (!text)
            return false;
        text += part_len;
    }

    /* The part after the last star must end the text. */
    size_t last_len = strlen(pattern);
    return (size_t)(end - text) >= last_len && memcmp(end - last_len, pattern, last_len) == 0;
}

bool km_patterns_match_bytes(const struct km_patterns *patterns, const void *data, size_t len)
{
    for (size_t i = 0; i < patterns->n; i++)
        if (pattern_matches(patterns->items[i], len > 0 ? data : "", len))
            return true;
    return false;
}

bool km_patterns_match(const struct km_patterns *patterns, const char *text)
{
    return patterns->n > 0 && text && km_patterns_match_bytes(patterns, text, strlen(text));
}

bool km_hours_include(const struct km_hours *hours, uint64_t now_ms)
{
    return !hours->is_set ||
           hours->includes[(now_ms / HOUR_MS + EPOCH_HOUR_OF_WEEK) % KM_HOURS_PER_WEEK];
}

bool km_network_contains(const struct km_network *network, const uint8_t address[KM_ADDRESS_LEN])
{
    unsigned n_bytes = network->prefix_bits / 8;
    unsigned n_bits = network->prefix_bits % 8;

    if (memcmp(network->address, address, n_bytes) != 0)
        return false;
    return n_bits == 0 || (network->address[n_bytes] ^ address[n_bytes]) >> (8 - n_bits) == 0;
}

const struct km_network *km_selector_find_network(const struct km_selector *selector,
                                                  const uint8_t address[KM_ADDRESS_LEN])
{
    for (size_t i = 0; address && i < selector->n_networks; i++)
        if (km_network_contains(&selector->networks[i], address))
            return &selector->networks[i];
    return NULL;
}

bool km_condition_holds(enum km_condition condition, const struct km_selector *selector,
                        const struct km_query *query)
{
    switch (condition) {
    case KM_CONDITION_ACTION:
        return selector->actions & KM_ACTION_BIT(query->action);
    case KM_CONDITION_OWNER:
        return !selector->is_owner_only || query->is_owner;
    case KM_CONDITION_UNTIL:
        return query->is_anytime || selector->until_ms == 0 || query->now_ms < selector->until_ms;
    case KM_CONDITION_TOKEN:
        return selector->tokens.n == 0 || km_patterns_match(&selector->tokens, query->token);
    case KM_CONDITION_CLASS:
        return selector->classes.n == 0 || query->is_any_class ||
               (query->class && query->class[0] != '\0' &&
                km_patterns_match(&selector->classes, query->class));
    case KM_CONDITION_WHO:
        return selector->who.n == 0 || km_patterns_match(&selector->who, query->who);
    case KM_CONDITION_EXCEPT:
        return !km_patterns_match(&selector->except, query->who);
    case KM_CONDITION_FROM:
        return query->is_anywhere || selector->n_networks == 0 ||
               km_selector_find_network(selector, query->address);
    case KM_CONDITION_HOURS:
        return query->is_anytime || km_hours_include(&selector->hours, query->now_ms);
    default:
        return false;
    }
}

bool km_selector_matches_any_action(const struct km_selector *selector,
                                    const struct km_query *query)
{
    for (enum km_condition each = KM_CONDITION_ACTION + 1; each < KM_N_CONDITIONS; each++)
        if (!km_condition_holds(each, selector, query))
            return false;
    return true;
}

bool km_selector_matches(const struct km_selector *selector, const struct km_query *query)
{
    return km_condition_holds(KM_CONDITION_ACTION, selector, query) &&
           km_selector_matches_any_action(selector, query);
}
