/* SPDX-License-Identifier: Apache-2.0
 *
 * Sets of the actions in actions.def, as KM_ACTION_BIT values. Any thread.
 */
#pragma once

#include "common/policy/policy.h"

/* The rows of actions.def from `first` to `last`. */
#define KM_ACTION_RANGE(first, last) \
    (2 * KM_ACTION_BIT(KM_ACTION_##last) - KM_ACTION_BIT(KM_ACTION_##first))

#define KM_ACTIONS_ALL (KM_ACTION_BIT(KM_N_ACTIONS) - 1)
#define KM_ACTIONS_ALLOWED_BY_ALL (KM_ACTIONS_ALL & ~KM_ACTION_BIT(KM_ACTION_RELAY))
#define KM_ACTIONS_USE KM_ACTION_RANGE(SIGN, DERIVE)

/* The actions on an object in a token, and those on a token itself. */
#define KM_ACTIONS_ON_OBJECT KM_ACTION_RANGE(SIGN, REVOKE)
#define KM_ACTIONS_ON_TOKEN KM_ACTION_RANGE(CREATE_TOKEN, RESET_PIN)

/* What never needs approval: reading, using keys, stopping their use, and the daily work that can
 * be undone. A new action is not among these, so an approval for `all` covers it. */
#define KM_ACTIONS_WITHOUT_APPROVAL                                            \
    (KM_ACTION_RANGE(SIGN, MODIFY) | KM_ACTION_BIT(KM_ACTION_SUSPEND) |        \
     KM_ACTION_BIT(KM_ACTION_CREATE_TOKEN) | KM_ACTION_RANGE(SET_PIN, RELAY) | \
     KM_ACTION_RANGE(CLEAR_ALERT, INSPECT))

#define KM_ACTIONS_TEXT_SIZE (KM_N_ACTIONS * sizeof("revoke-identity"))

/* Writes the names of `actions`, separated by spaces, and returns `ret`. */
const char *km_actions_text(uint64_t actions, char ret[KM_ACTIONS_TEXT_SIZE]);

/* False for verify, decrypt and unwrap, which only process data that was protected earlier (NIST
 * SP 800-57 part 1, 5.3.5). */
bool km_action_protects(enum km_action action);

/* Returns the actions that operations.def lets a role perform. No rule can add to them. */
uint64_t km_role_actions(enum km_role role);

/* Returns the actions that the role of at least one identity in `who` can perform. */
uint64_t km_who_actions(const struct km_patterns *who);

/* If the action, taken by an identity with `role`, makes its object useless at once, returns why a
 * waiting period for destruction rules that out (static). Otherwise returns NULL. */
const char *km_action_skips_wait(enum km_action action, bool is_implied, enum km_role role);
