/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts votes. They are counted when an approval is used, so revoking an officer also withdraws
 * that officer's votes. Runs on the call's thread.
 */
#include "server/service/governance/approval_quorum.h"

#include "common/wire/message.h"
#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"

#include <string.h>
#include <sys/param.h>

bool km_quorum_applies(const struct km_approval_rule *rule, const Kml__Approval *approval)
{
    for (size_t i = 0; i < approval->n_rules; i++)
        if (strcmp(approval->rules[i], rule->id) == 0)
            return true;

    return false;
}

bool km_quorum_includes(const struct km_call *call, const struct km_approval_rule *rule,
                        const struct km_pinned_key *approver, const Kml__Approval *approval)
{
    return km_patterns_match(&rule->by, approver->who) &&
           strcmp(approver->who, approval->excluded) != 0 &&
           !km_store_is_revoked(call->service->store, approver->who, approver->key);
}

unsigned km_quorum_voters(const struct km_call *call, const struct km_approval_rule *rule,
                          const Kml__Approval *approval)
{
    unsigned n = 0;

    for (size_t i = 0; i < call->policy->n_approvers; i++)
        n += km_quorum_includes(call, rule, &call->policy->approvers[i], approval);
    return n;
}

unsigned km_quorum_need(const struct km_call *call, const struct km_approval_rule *rule,
                        const Kml__Approval *approval)
{
    if (approval->excluded[0] == '\0')
        return rule->need;

    /* The excluded officer cannot vote. Demand no more than the others can cast, down to two. */
    unsigned n_voters = km_quorum_voters(call, rule, approval);
    return MIN(rule->need, MAX(n_voters, 2));
}

bool km_quorum_has_vote(const struct km_pinned_key *approver, const Kml__Approval *approval)
{
    for (size_t i = 0; i < approval->n_voters; i++) {
        const Kml__Voter *voter = approval->voters[i];

        if (strcmp(voter->who, approver->who) == 0 &&
            km_bytes_equal(voter->tls_key, km_bytes(approver->key, KM_TLS_KEY_LEN)))
            return true;
    }

    return false;
}

unsigned km_quorum_count(const struct km_call *call, const struct km_approval_rule *rule,
                         const Kml__Approval *approval)
{
    unsigned n = 0;

    for (size_t i = 0; i < call->policy->n_approvers; i++) {
        const struct km_pinned_key *approver = &call->policy->approvers[i];

        if (km_quorum_has_vote(approver, approval) &&
            km_quorum_includes(call, rule, approver, approval))
            n++;
    }

    return n;
}
