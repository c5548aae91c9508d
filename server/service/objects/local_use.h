/* SPDX-License-Identifier: Apache-2.0
 *
 * The policy's `local_use`: whether the module may encrypt and decrypt with its own copy of a key.
 * See docs/reference/policy.md. Runs on the call's thread.
 */
#ifndef KM_SERVICE_OBJECTS_LOCAL_USE_H
#define KM_SERVICE_OBJECTS_LOCAL_USE_H

#include "common/wire/wire.pb-c.h"
#include "server/policy/decision.h"
#include "server/service/call/flow.h"

/* Returns true if the caller may read the value of `object`, and no approval, rate limit or alert
 * is about that in particular. Records nothing and cannot fail. */
bool km_may_export_freely(const struct km_call *call, const struct km_policy_object *object);

/* Returns what the caller may do locally with the call's resolved key and the mechanism `type`. The
 * lifetime is 0 if the servers must perform every operation. Records nothing and cannot fail. */
Kmw__LocalUse km_local_use_decide(const struct km_call *call, uint64_t type);

#endif
