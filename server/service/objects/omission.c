/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides when hiding a token or object from a list counts as a denial. Most lists hide those of
 * other applications; recording that would bury the real denials. Runs on the call's thread.
 */
#include "server/service/objects/omission.h"

#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

#include <string.h>

bool km_omission_check(const struct km_call *call, struct km_omission *omission,
                       struct km_policy_request *request, bool is_named)
{
    struct km_decision decision = km_call_decide(call, request);
    enum km_interest interest = KM_INTEREST_NONE;

    if (!decision.is_by_policy)
        return decision.rv == CKR_OK;

    if (is_named)
        interest = KM_INTEREST_NAMED;
    else if (decision.has_allow_rule)
        interest = KM_INTEREST_RULE;

    /* Remember the omission of most interest to the caller; among equals, the caller's own token.
     */
    bool is_owner = !request->key && strcmp(request->token->owner, call->identity->uri) == 0;
    bool is_preferred = interest == omission->interest && is_owner && !omission->is_owner;
    if (omission->rule && interest <= omission->interest && !is_preferred)
        return false;

    *omission =
        (struct km_omission){.rule = decision.rule, .interest = interest, .is_owner = is_owner};
    if (request->key)
        memcpy(omission->object, request->key->metadata->id.data, KM_ID_LEN);
    else
        omission->token = request->token;

    return false;
}

enum km_flow km_omission_report(struct km_call *call, const struct km_omission *omission,
                                bool is_empty)
{
    bool is_wanted = omission->interest != KM_INTEREST_NONE;

    if (!omission->rule || (!is_wanted && !is_empty))
        return KM_FLOW_CONTINUE;

    /* An alert can block the caller, so count only a request that has certainly failed. */
    call->access.rule = omission->rule;
    call->audit.is_denied_by_omission = is_wanted && is_empty;

    if (!omission->token)
        return km_resolve_hidden(call, km_store_object(call->service->store, omission->object));

    /* Name no token that has nothing to do with the caller, or the record looks like probing. */
    if (is_wanted || omission->is_owner) {
        call->resolved.token = *omission->token;
        call->audit.is_token_hidden = true;
    }

    return KM_FLOW_CONTINUE;
}
