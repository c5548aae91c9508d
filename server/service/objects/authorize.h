/* SPDX-License-Identifier: Apache-2.0
 *
 * Presents a resolved call to the policy.
 */
#pragma once

#include "server/service/call/call.h"

/* Sets request, effects and queries in call->access for a prepared call. Errors: out of memory. */
enum km_flow km_authorize_list_effects(struct km_call *call);

/* True if the policy allows `operation` on `key`, and no approval, rate limit or alert is about
 * that access in particular. `mech` is NULL for an export. Records nothing and cannot fail. */
bool km_call_may_freely(const struct km_call *call, enum km_operation_type operation,
                        const struct km_policy_object *key, const struct km_mech *mech);

/* Decides again on the objects that a back end has made from the call's drafts, because only they
 * show the size and the fingerprint of a key. Errors: a denial; out of memory. */
enum km_flow km_authorize_records(struct km_call *call, const Kml__Object *records);
