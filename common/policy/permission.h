/* SPDX-License-Identifier: Apache-2.0
 *
 * Sets of the actions in permissions.def, as KM_PERMISSION_BIT values. Any thread.
 */
#ifndef KM_COMMON_POLICY_PERMISSION_H
#define KM_COMMON_POLICY_PERMISSION_H

#include "common/policy/document.h"

/* The rows of permissions.def from `first` to `last`. */
#define KM_PERMISSION_RANGE(first, last) \
    (2 * KM_PERMISSION_BIT(KM_PERMISSION_##last) - KM_PERMISSION_BIT(KM_PERMISSION_##first))

#define KM_PERMISSIONS_ALL (KM_PERMISSION_BIT(KM_N_PERMISSIONS) - 1)
#define KM_PERMISSIONS_USE KM_PERMISSION_RANGE(SIGN, DERIVE)

/* The actions on an object in a token, and those on a token itself. */
#define KM_PERMISSIONS_ON_OBJECT KM_PERMISSION_RANGE(SIGN, REVOKE)
#define KM_PERMISSIONS_ON_TOKEN KM_PERMISSION_RANGE(CREATE_TOKEN, RESET_PIN)

#define KM_PERMISSIONS_TEXT_SIZE (KM_N_PERMISSIONS * sizeof("revoke-identity"))

/* Writes the names of `permissions`, separated by spaces, and returns `ret`. */
const char *km_permissions_text(uint64_t permissions, char ret[KM_PERMISSIONS_TEXT_SIZE]);

/* False for verify, decrypt and unwrap, which only process data that was protected earlier (NIST
 * SP 800-57 part 1, 5.3.5). */
bool km_permission_protects(enum km_permission permission);

/* Returns the actions that actions.def lets a role perform. No rule can add to them. */
uint64_t km_role_permissions(enum km_role role);

/* Returns the actions that the role of at least one identity in `who` can perform. */
uint64_t km_who_permissions(const struct km_patterns *who);

/* If the action, taken by an identity with `role`, makes its object useless at once, returns why a
 * waiting period for destruction rules that out (static). Otherwise returns NULL. */
const char *km_permission_skips_wait(enum km_permission permission, bool is_implied,
                                     enum km_role role);

#endif
