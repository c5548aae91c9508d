/* SPDX-License-Identifier: Apache-2.0
 *
 * Keys with transparent rotation (docs/reference/rotation.md). Applications see only the object of
 * version 1, the handle, whose attributes govern all versions. No state; any thread.
 */
#pragma once

#include "server/policy/decision.h"

/* Returns the reason why `key` cannot be rotated transparently (static), or NULL if it can. The
 * caller must also check that the token has no copy of the key. */
const char *km_transparent_refusal(const Kml__Metadata *key);

/* Gives a key that is being generated in `class` (may be NULL) the limits that transparent rotation
 * requires, if the class has that mode and the key's template permits. Errors: KM_ERR_NOMEM. */
enum km_err km_transparent_limit(const struct km_key_class *class, Kml__Metadata *draft) KM_CHECKED;

/* True if `key` (may be NULL) belongs to a key that has been rotated transparently. */
bool km_transparent_is_rotated(const struct km_policy_object *key);

/* True if, in addition, `key` has the handle's metadata. */
bool km_transparent_is_handle(const struct km_policy_object *key);

/* True if the operation has a tag that is too short to tell versions apart. */
bool km_transparent_has_short_tag(const struct km_mech *mech, const Kmw__Mechanism *param);
