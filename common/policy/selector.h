/* SPDX-License-Identifier: Apache-2.0
 *
 * The single conditions of a selector, for explanations and checks. Any thread.
 */
#pragma once

#include "common/policy/policy.h"

enum km_condition {
    KM_CONDITION_ACTION,
    KM_CONDITION_OWNER,
    KM_CONDITION_UNTIL,
    KM_CONDITION_TOKEN,
    KM_CONDITION_CLASS,
    KM_CONDITION_WHO,
    KM_CONDITION_EXCEPT,
    KM_CONDITION_FROM,
    KM_CONDITION_HOURS,
    KM_N_CONDITIONS,
};

/* True if `query` meets one condition of `selector`. */
bool km_condition_holds(enum km_condition condition, const struct km_selector *selector,
                        const struct km_query *query);

/* Like km_selector_matches, whatever the action is. */
bool km_selector_matches_any_action(const struct km_selector *selector,
                                    const struct km_query *query);

/* Like km_patterns_match, for `len` arbitrary bytes. */
bool km_patterns_match_bytes(const struct km_patterns *patterns, const void *data, size_t len);

/* Returns the first network of `selector` that contains `address` (borrowed), or NULL. */
const struct km_network *km_selector_find_network(const struct km_selector *selector,
                                                  const uint8_t address[KM_ADDRESS_LEN]);

/* True if `address` is in `network`. */
bool km_network_contains(const struct km_network *network, const uint8_t address[KM_ADDRESS_LEN]);
