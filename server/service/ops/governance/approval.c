/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists, approves and rejects approvals. server/service/governance/approval.c requests and uses
 * them. Runs on a thread that may block.
 */
#include "common/wire/message.h"
#include "server/service/call/caller.h"
#include "server/service/governance/approval.h"
#include "server/service/ops/operations.h"
#include "server/store/store_identity.h"
#include "server/store/store_policy.h"

#include <string.h>
#include <sys/param.h>

#define ALL 0 /* in place of an id: all approvals, without their details */
#define APPROVALS_MAX (3 * KM_APPROVALS_PER_ROLE) /* of clients, operators and officers */

/* --- the caller --- */

static bool is_requester(const struct km_call *call, const Kml__Approval *approval)
{
    const Kml__Credential caller = km_credential_of(call->identity);

    return km_approval_is_from(approval, caller.who, caller.key);
}

static bool is_approver_of(const struct km_call *call, const Kml__Approval *approval)
{
    for (size_t i = 0; i < call->policy->n_approvals && km_caller_is_approver(call); i++) {
        const struct km_approval_rule *rule = &call->policy->approvals[i];

        if (km_quorum_applies(rule, approval) && km_patterns_match(&rule->by, call->identity->who))
            return true;
    }

    return false;
}

/* --- reading --- */

/* Copies of the approvals that the caller may see, in the call's memory. */
struct selection {
    struct km_call *call;
    uint64_t id; /* or ALL */
    Kml__Approval **approvals;
    size_t n;
    size_t max;
    bool sees_all;
    bool has_failed;
};

static bool select_approval(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct selection *selection = arg;
    struct km_call *call = selection->call;
    Kml__Approval approval = *(const Kml__Approval *)value;

    (void)key;
    if (selection->id != ALL && approval.id != selection->id)
        return true;
    if (!selection->sees_all && !is_requester(call, &approval))
        return true;

    if (selection->id == ALL) {
        approval.new_policy.len = 0;
        approval.n_description = MIN(approval.n_description, 1);
    }

    Kml__Approval *copy = km_message_dup(&approval.base);
    selection->has_failed = !copy || !km_call_own_message(call, &copy->base);
    if (selection->has_failed)
        return false;

    selection->approvals[selection->n++] = copy;
    return selection->n < selection->max;
}

static enum km_flow select_approvals(struct km_call *call, uint64_t id, struct selection *ret)
{
    *ret = (struct selection){.call = call, .id = id, .max = id == ALL ? APPROVALS_MAX : 1};

    ret->sees_all = km_call_may(call, KM_OPERATION_APPROVAL_SEE, NULL);
    ret->approvals = km_call_alloc(call, ret->max, sizeof(*ret->approvals));
    if (ret->approvals)
        km_store_table_each(call->service->store, KM_TABLE_APPROVALS, select_approval, ret);

    if (!ret->approvals || ret->has_failed)
        return km_call_no_memory(call);
    if (id != ALL && ret->n == 0)
        return km_call_refuse(call, KM_FAILURE(NOT_FOUND), CKR_ARGUMENTS_BAD,
                              "there is no such approval for this identity" KM_REMEDY
                              "see `keymoot approval list`");

    return KM_FLOW_CONTINUE;
}

/* --- replying --- */

/* Returns the quorum in the call's memory, or NULL if out of memory. */
static Kmw__ApprovalQuorum *quorum_of(struct km_call *call, const struct km_approval_rule *rule,
                                      const Kml__Approval *approval, bool has_details)
{
    const struct km_policy *policy = call->policy;
    Kmw__ApprovalQuorum *quorum = km_call_alloc(call, 1, sizeof(*quorum));
    char **approved_by = km_call_alloc(call, policy->n_approvers, sizeof(*approved_by));
    char **may_approve = km_call_alloc(call, policy->n_approvers, sizeof(*may_approve));

    if (!quorum || !approved_by || !may_approve)
        return NULL;

    kmw__approval_quorum__init(quorum);
    quorum->rule = (char *)rule->id;
    quorum->need = km_quorum_need(call, rule, approval);
    quorum->approved_by = approved_by;
    quorum->may_approve = may_approve;

    for (size_t i = 0; i < policy->n_approvers; i++) {
        const struct km_pinned_key *approver = &policy->approvers[i];
        char *who = (char *)approver->who;

        if (!km_quorum_includes(call, rule, approver, approval))
            continue;

        if (km_quorum_has_vote(approver, approval))
            quorum->approved_by[quorum->n_approved_by++] = who;
        else if (has_details)
            quorum->may_approve[quorum->n_may_approve++] = who;
    }

    return quorum;
}

/* Sets the quorums and the state of an approval that is open and unused. False: out of memory. */
static bool put_quorums(struct km_call *call, const Kml__Approval *approval, bool has_details,
                        Kmw__ApprovalInfo *info)
{
    const struct km_policy *policy = call->policy;
    bool is_met = true;

    info->quorums = km_call_alloc(call, policy->n_approvals + 1, sizeof(*info->quorums));
    if (!info->quorums)
        return false;

    for (size_t i = 0; i < policy->n_approvals; i++) {
        if (!km_quorum_applies(&policy->approvals[i], approval))
            continue;

        Kmw__ApprovalQuorum *quorum = quorum_of(call, &policy->approvals[i], approval, has_details);
        if (!quorum)
            return false;

        is_met &= quorum->n_approved_by >= quorum->need;
        info->quorums[info->n_quorums++] = quorum;
    }

    info->state = (char *)(is_met ? "approved" : "pending");
    return true;
}

/* False: out of memory. */
static bool put_old_policy(struct km_call *call, uint64_t version, Kmw__ApprovalInfo *info)
{
    Kml__Policy *policy = km_store_policy(call->service->store, version);
    if (!policy)
        return true;

    info->old_policy = policy->text;
    return km_call_own_message(call, &policy->base);
}

/* Returns the approval's wire form in the call's memory, or NULL if out of memory. */
static Kmw__ApprovalInfo *info_of(struct km_call *call, const Kml__Approval *approval,
                                  bool has_details)
{
    Kmw__ApprovalInfo *info = km_call_alloc(call, 1, sizeof(*info));
    char **voters = km_call_alloc(call, approval->n_voters + 1, sizeof(*voters));

    if (!info || !voters)
        return NULL;

    kmw__approval_info__init(info);
    info->id = approval->id;
    info->requester = approval->requester;
    info->source = approval->source;
    info->created_ms = approval->created_ms;
    info->expires_ms = approval->expires_ms;
    info->description = approval->description;
    info->n_description = approval->n_description;
    info->rejected_by = approval->rejected_by;
    info->new_policy = approval->new_policy;

    info->voters = voters;
    for (; has_details && info->n_voters < approval->n_voters; info->n_voters++)
        voters[info->n_voters] = approval->voters[info->n_voters]->who;

    info->state = (char *)km_approval_final_state(call->service->store, approval,
                                                  call->policies->version, km_call_time_ms(call));
    if (!info->state && !put_quorums(call, approval, has_details, info))
        return NULL;
    if (info->new_policy.len > 0 && !put_old_policy(call, approval->policy_version, info))
        return NULL;

    return info;
}

static enum km_flow reply_approvals(struct km_call *call, uint64_t id)
{
    struct selection selection;

    KM_STEP(select_approvals(call, id, &selection));

    Kmw__ApprovalListReply out = KMW__APPROVAL_LIST_REPLY__INIT;
    out.approvals = km_call_alloc(call, selection.n + 1, sizeof(*out.approvals));
    KM_CHECK_MEMORY(call, out.approvals);

    for (size_t i = 0; i < selection.n; i++) {
        out.approvals[i] = info_of(call, selection.approvals[i], id != ALL /* has_details */);
        KM_CHECK_MEMORY(call, out.approvals[i]);
    }

    out.n_approvals = selection.n;
    return km_call_reply(call, &out.base);
}

static enum km_flow execute_list(struct km_call *call)
{
    return reply_approvals(call, call->in->approval_list->id);
}

KM_DEFINE_OP(km_op_approval_list, km_effects_of_operation, .execute = execute_list);

/* --- voting --- */

/* approval_approve and approval_reject are the same member of the request's union. */
static enum km_flow parse_vote(struct km_call *call)
{
    return km_call_audit_approval(call, call->in->approval_approve->id);
}

static enum km_flow check_voter(struct km_call *call, const Kml__Approval *approval, bool rejects)
{
    struct km_decision refusal = {.rv = CKR_ACTION_PROHIBITED, .rule = "approvers"};

    if (strcmp(approval->excluded, call->identity->who) == 0) {
        refusal.reason = "an officer can neither approve nor reject their own revocation";
        return km_call_deny(call, &refusal);
    }

    if (rejects && !is_requester(call, approval) &&
        strcmp(approval->suspender, call->identity->who) == 0) {
        refusal.reason =
            "the officer who suspended an identity cannot reject its resumption" KM_REMEDY
            "ask another approver";
        return km_call_deny(call, &refusal);
    }

    if (is_approver_of(call, approval) || (rejects && is_requester(call, approval)))
        return KM_FLOW_CONTINUE;

    if (km_policy_pinned_key(call->policy, call->identity->who) && !km_caller_is_approver(call))
        refusal.reason =
            "this certificate's key is not the one that the policy pins for this approver" KM_REMEDY
            "compare it with `keymoot pki show`";
    else
        refusal.reason = "this identity is not an approver of this change" KM_REMEDY
                         "`keymoot approval show` lists those who are";
    return km_call_deny(call, &refusal);
}

static enum km_flow execute_vote(struct km_call *call)
{
    Kml__Voter voter = KML__VOTER__INIT;
    Kml__ApprovalVote body = KML__APPROVAL_VOTE__INIT;
    struct selection selection;

    body.id = call->in->approval_approve->id;
    if (body.id == 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the request names no approval");

    body.rejects = call->parsed.operation == KM_OPERATION_APPROVAL_REJECT;
    KM_STEP(select_approvals(call, body.id, &selection));
    KM_STEP(check_voter(call, selection.approvals[0], body.rejects));

    voter.who = (char *)call->identity->who;
    voter.tls_key = km_bytes(call->identity->tls_key, KM_TLS_KEY_LEN);
    body.voter = &voter;

    KM_STEP(km_change_require(call, &body.base));

    call->outcome.is_committed = true;
    return reply_approvals(call, body.id);
}

KM_DEFINE_OP(km_op_approval_vote, km_effects_of_operation, .parse = parse_vote,
             .execute = execute_vote);
