/* SPDX-License-Identifier: Apache-2.0
 *
 * The further actions that a use of a key amounts to, because the caller can compute them with the
 * same mechanism and parameters. No state; any thread.
 */
#pragma once

#include "server/policy/decision.h"

/* The sets consist of KM_ACTION_BIT values, and exclude the request's own action. */
struct km_mech_effects {
    uint64_t actions; /* the policy must allow all of these */

    /* The subset that the key's state and attributes must allow too. It omits what the only way to
     * read existing data amounts to, because a revocation or a cleared attribute is permanent. It
     * also omits symmetric encryption, which programs do with keys that lack CKA_DECRYPT. */
    uint64_t required_of_key;

    /* If `actions` is not empty: the cause and a safer mechanism, for a denial (static). */
    const char *advice;
};

/* Returns what `request` amounts to for `key`, which is its `key` or `other`. The sets are empty
 * for a request that uses no key, and for public keys. They never contain `verify`. */
struct km_mech_effects km_mech_effects(const struct km_policy_request *request,
                                       const struct km_policy_object *key);
