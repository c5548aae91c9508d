/* SPDX-License-Identifier: Apache-2.0
 *
 * The algorithms that a policy can allow and retire: the key types and sizes in algorithm.def, and
 * SHA-1 signatures. No state; any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/policy/policy.h"
#include "common/object/object.pb-c.h"

/* Returns the name of the key's algorithm (static), or "" if the object has none. */
const char *km_algorithm_name_of(const Kml__Metadata *key);

/* Returns false, with the reason in `error`, if the algorithm of `key` is retiring, or if the
 * policy or `class` (may be NULL) does not allow it. */
bool km_algorithm_complies(const struct km_policy *policy, const struct km_key_class *class,
                           const Kml__Metadata *key, uint64_t now_ms, struct km_error *error);

/* If the key's algorithm is allowed at `now_ms` but retires later, returns when. Otherwise 0. */
uint64_t km_algorithm_retires_ms(const struct km_policy *policy, const struct km_key_class *class,
                                 const Kml__Metadata *key, uint64_t now_ms);

/* Removes from `info` what the policy rules out for `mech` at `now_ms`: SHA-1 signatures, and RSA
 * keys of less than 2048 bits. */
void km_algorithm_limit_mechanism(const struct km_policy *policy, const struct km_mech *mech,
                                  uint64_t now_ms, CK_MECHANISM_INFO *info);
