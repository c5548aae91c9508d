/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that the lease, caller, login, policy and keys that authorized a call are still valid.
 * This is the pipeline's stage "recheck", which a change also passes before it is proposed.
 */
#include "server/service/objects/recheck.h"

#include "server/service/call/caller.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

/* The client repeats the request, which the new policy then decides. What an operation of kind
 * BLOCKING has proposed is not deduplicated, so it stands. */
static enum km_flow recheck_policy(struct km_call *call)
{
    if (km_policy_cache_is_current(call->service, call->policies) ||
        (call->row->kind == KM_KIND_BLOCKING && call->outcome.is_proposed))
        return KM_FLOW_CONTINUE;

    return km_call_busy(call, "the policy changed during the request");
}

/* The lease is read first, because it guarantees only that later reads of the store are current. */
enum km_flow km_recheck_locally(struct km_call *call)
{
    bool has_lease = km_replica_has_lease(call->service->replica);

    if (call->resolved.has_token && !call->resolved.is_former_token)
        KM_STEP(km_recheck_login(call));
    if (!has_lease)
        return km_call_no_lease(call);

    KM_STEP(km_caller_check(call));
    KM_STEP(recheck_policy(call));
    return km_call_uses_secrets(call) ? km_recheck_keys(call) : KM_FLOW_CONTINUE;
}

enum km_flow km_recheck(struct km_call *call)
{
    if (call->row->kind == KM_KIND_USE || km_call_uses_secrets(call))
        KM_STEP(km_call_confirm(call));
    return km_recheck_locally(call);
}
