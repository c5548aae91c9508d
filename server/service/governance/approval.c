/* SPDX-License-Identifier: Apache-2.0
 *
 * Holds back requests that need approval. The server keeps only a digest of such a request, and the
 * requester sends it again once it is approved. So no PIN or key is stored, and the request is
 * authorized anew when it takes effect. Runs on the call's thread.
 *
 * Votes are counted when an approval is used, so revoking an officer also withdraws that officer's
 * votes.
 */
#include "server/service/governance/approval.h"

#include "common/util/hex.h"
#include "common/wire/message.h"
#include "server/service/call/audit.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/governance/approval_subject.h"
#include "server/service/objects/change.h"
#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"

#include <inttypes.h>
#include <openssl/rand.h>
#include <string.h>
#include <sys/param.h>

#define ID_SIZE KM_HEX_SIZE(sizeof(uint64_t))

/* --- votes --- */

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

/* --- requests --- */

enum km_flow km_call_audit_approval(struct km_call *call, uint64_t id)
{
    char *text = km_call_alloc(call, ID_SIZE, 1);
    KM_CHECK_MEMORY(call, text);

    snprintf(text, ID_SIZE, "%016" PRIx64, id);

    /* A request for a new approval has just added an id. Replace that one. */
    if (call->audit.n_args > 0 &&
        strcmp(call->audit.args[call->audit.n_args - 1].name, "approval") == 0)
        call->audit.n_args--;
    km_call_audit_text(call, "approval", text);
    return KM_FLOW_CONTINUE;
}

/* The code that the request's PKCS#11 function has for a forbidden action. */
static CK_RV refusal_rv(const struct km_call *call)
{
    if (call->resolved.keys[KM_KEY_TARGET])
        return CKR_KEY_NOT_WRAPPABLE;

    if (km_call_counts_as_export(call, true /* with_routine */))
        return CKR_KEY_FUNCTION_NOT_PERMITTED;

    return CKR_ACTION_PROHIBITED;
}

static enum km_flow refuse(struct km_call *call, const char *rule, struct km_error *error,
                           const char *advice)
{
    const struct km_decision decision = {
        .rv = refusal_rv(call), .rule = rule, .advice = advice, .is_by_policy = true};

    return km_call_deny_with(call, &decision, error);
}

static enum km_flow propose(struct km_call *call, const struct km_subject *subject,
                            ProtobufCMessage *body)
{
    const Kml__Result *result = NULL;

    KM_STEP(km_change_propose(call, body, &result));
    if (result->rv == CKR_FUNCTION_REJECTED)
        return km_call_busy(call, result->reason);
    if (result->rv == CKR_OK)
        return KM_FLOW_CONTINUE;

    km_store_result_error(result, &call->error);
    return refuse(call, subject->approval.rules[0], &call->error, NULL);
}

static enum km_flow request_approval(struct km_call *call, const struct km_subject *subject)
{
    Kml__Approval approval = subject->approval;
    Kml__ApprovalRequest body = KML__APPROVAL_REQUEST__INIT;
    const struct km_workload_origin *workload = &call->identity->workload;
    char address[KM_ADDRESS_TEXT_MAX];
    char pod[sizeof(address) + sizeof(workload->description) + sizeof(" ()")];

    if (RAND_bytes((uint8_t *)&approval.id, sizeof(approval.id)) != 1)
        return km_call_err(call, KM_ERR_CRYPTO, "requesting the approval");

    km_address_format(call->identity->address, address);
    snprintf(pod, sizeof(pod), "%s (%s)", address, workload->description);

    approval.source = call->identity->is_workload ? pod : address;
    approval.issuer = (char *)workload->issuer;
    approval.issued_s = workload->issued_s;
    approval.requester = (char *)call->identity->who;
    approval.requester_key = km_credential_of(call->identity).key;
    approval.policy_version = call->policies->version;

    body.approval = &approval;
    body.within_ms = subject->within_ms;

    KM_STEP(km_call_audit_approval(call, approval.id));
    return propose(call, subject, &body.base);
}

static enum km_flow use_approval(struct km_call *call, const struct km_subject *subject,
                                 uint64_t id)
{
    Kml__ApprovalUse body = KML__APPROVAL_USE__INIT;

    body.id = id;
    body.attempt = subject->attempt;
    return propose(call, subject, &body.base);
}

static enum km_flow ask_for_votes(struct km_call *call, const Kml__Approval *approval,
                                  const struct km_approval_rule *rule, const char *advice)
{
    struct km_error error = {0};
    char id[ID_SIZE];

    snprintf(id, sizeof(id), "%016" PRIx64, approval->id);
    km_error_set(&error,
                 "approval %s is pending (%u of %u votes)" KM_REMEDY
                 "officers can run `keymoot approval approve %s`; then repeat this",
                 id, km_quorum_count(call, rule, approval), km_quorum_need(call, rule, approval),
                 id);

    enum km_flow flow = refuse(call, rule->id, &error, advice);

    call->access.is_pending = true;
    call->out.failure = KM_FAILURE(PENDING);
    call->out.approval_id = approval->id;
    return flow;
}

static enum km_flow decide(struct km_call *call, const struct km_subject *subject,
                           const Kml__Approval *approval)
{
    KM_STEP(km_call_audit_approval(call, approval->id));

    for (size_t i = 0; i < call->policy->n_approvals; i++) {
        const struct km_approval_rule *rule = &call->policy->approvals[i];

        if (subject->matches[i] &&
            km_quorum_count(call, rule, approval) < km_quorum_need(call, rule, approval))
            return ask_for_votes(call, approval, rule, subject->advice);
    }

    return approval->is_used ? KM_FLOW_CONTINUE : use_approval(call, subject, approval->id);
}

static Kml__Approval *find_approval(struct km_call *call, const struct km_subject *subject)
{
    return km_store_find_approval(call->service->store, subject->approval.digest, subject->attempt,
                                  km_call_time_ms(call));
}

/* False for a read, and for a derivation or unwrapping that makes only session keys. */
static bool is_numbered_change(const struct km_call *call)
{
    bool writes = call->prepared.n_drafts == 0;

    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        writes |= !call->prepared.drafts[i]->is_session;
    return writes && call->row->kind == KM_KIND_CHANGE;
}

enum km_flow km_approval_require(struct km_call *call)
{
    struct km_subject *subject = NULL;

    KM_STEP(km_subject_of(call, &subject));
    if (!subject)
        return KM_FLOW_CONTINUE;

    if (km_call_is_dry_run(call)) {
        call->access.approval_rule = subject->approval.rules[0];
        return KM_FLOW_CONTINUE;
    }

    if (is_numbered_change(call))
        KM_STEP(km_change_check_number(call));

    /* A lease does not prove that this store has the latest votes, rejections and uses. */
    KM_STEP(km_call_sync(call));

    /* An approval may be older than the master key. A new one gets the digest of the last round. */
    KM_CLEANUP(km_message_freep) Kml__Approval *approval = NULL;
    uint32_t newest = km_store_mac_generation(call->service->store);
    for (uint32_t generation = 0; generation <= newest && !approval; generation++) {
        KM_STEP(km_subject_set_digest(subject, generation));
        approval = find_approval(call, subject);
    }

    if (!approval) {
        KM_STEP(request_approval(call, subject));
        approval = find_approval(call, subject);
    }

    if (!approval)
        return km_call_busy(call, "the approval ended during the request");

    return decide(call, subject, approval);
}
