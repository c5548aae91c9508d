/* SPDX-License-Identifier: Apache-2.0
 *
 * Suspends, resumes or revokes an identity, or revokes one of its keys. A revocation is permanent,
 * so one that would leave nobody who can change the policy is refused unless the request allows
 * that. Runs on a thread that may block.
 */
#include "common/policy/policy.h"
#include "common/policy/workload.h"
#include "common/util/array.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "server/service/call/caller.h"
#include "server/service/governance/approval.h"
#include "server/service/ops/operations.h"
#include "server/store/store_identity.h"
#include "server/store/store_table.h"

#include <endian.h>
#include <string.h>

#define NEEDED_MAX 256

#define REVOKE KMW__IDENTITY_REVOKE__KIND__REVOKE
#define SUSPEND KMW__IDENTITY_REVOKE__KIND__SUSPEND
#define RESUME KMW__IDENTITY_REVOKE__KIND__RESUME
#define JWTS KMW__IDENTITY_REVOKE__KIND__JWTS

/* The second column is for a target that is an officer. */
static const enum km_operation_type operations[][2] = {
    [REVOKE] = {KM_OPERATION_IDENTITY_REVOKE, KM_OPERATION_OFFICER_REVOKE},
    [SUSPEND] = {KM_OPERATION_IDENTITY_SUSPEND, KM_OPERATION_OFFICER_SUSPEND},
    [RESUME] = {KM_OPERATION_IDENTITY_RESUME, KM_OPERATION_OFFICER_RESUME},
    [JWTS] = {KM_OPERATION_JWT_REVOKE},
};

static enum km_flow parse_revoke(struct km_call *call)
{
    const Kmw__IdentityRevoke *in = call->in->identity_revoke;
    struct km_identity target = {.role = KM_ROLE_CLIENT}; /* an issuer stands for its clients */

    if (!km_is_issuer(in->who) &&
        km_identity_parse_who(call->service->conf.cluster, in->who, &target) != KM_OK)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an identity has the form ROLE/NAME");
    if (target.role == KM_ROLE_SERVER)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a server is revoked by removing it" KM_REMEDY
                          "see `keymoot cluster remove`");
    if (in->key.len != 0 && in->key.len != KM_TLS_KEY_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a key's fingerprint has 32 bytes");
    if (strlen(in->reason) > KM_REVOCATION_REASON_MAX || !km_is_printable(in->reason))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the reason must be one line of at most 200 bytes of UTF-8");
    if (in->kind == JWTS && (target.role != KM_ROLE_CLIENT || in->key.len > 0))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "JWTs are revoked for client/NAME or issuer/NAME, without --fingerprint");
    if ((size_t)in->kind >= KM_COUNT(operations) || (in->kind != REVOKE && in->key.len > 0))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "only a whole identity can be suspended or resumed");
    if (in->kind == SUSPEND && strcmp(in->who, call->identity->who) == 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "this would suspend your own identity" KM_REMEDY "ask another officer");

    call->parsed.operation = operations[in->kind][target.role == KM_ROLE_OFFICER];

    km_call_audit_text(call, "target", in->who);
    km_call_audit_text(call, "reason", in->reason);
    if (in->allows_lockout)
        km_call_audit_text(call, "lockout", "allowed");
    if (in->key.len == 0)
        return KM_FLOW_CONTINUE;

    return km_call_audit_hex(call, "fingerprint", in->key);
}

/* True if the request would revoke the certificates of `who` for `key`. A NULL `key` stands for
 * the name. */
static bool covers(const Kmw__IdentityRevoke *in, const char *who, const uint8_t *key)
{
    return strcmp(in->who, who) == 0 &&
           (in->key.len == 0 || (key && memcmp(in->key.data, key, KM_TLS_KEY_LEN) == 0));
}

/* The officers on whom a later policy change would rely. */
struct remaining {
    struct km_call *call;
    Kml__Credential credentials[NEEDED_MAX];
    Kml__Credential *pointers[NEEDED_MAX];
    size_t n;
};

/* Also collects those who are not revoked, so that two concurrent revocations cannot together do
 * what neither may. `who` and `key` belong to the call's policy. */
static bool is_revoked_afterwards(void *arg, const char *who, const uint8_t *key)
{
    struct remaining *remaining = arg;
    const struct km_call *call = remaining->call;

    if (covers(call->in->identity_revoke, who, key) ||
        km_store_is_revoked(call->service->store, who, key))
        return true;

    if (remaining->n < NEEDED_MAX) {
        Kml__Credential *credential = &remaining->credentials[remaining->n];

        kml__credential__init(credential);
        credential->who = (char *)who;
        credential->key = km_bytes(key, key ? KM_TLS_KEY_LEN : 0);
        remaining->pointers[remaining->n++] = credential;
    }

    return false;
}

static enum km_flow check_lockout(struct km_call *call, Kml__IdentityRevoke *body)
{
    uint64_t now_ms = km_call_time_ms(call);

    if (call->in->identity_revoke->kind != REVOKE)
        return KM_FLOW_CONTINUE;
    if (covers(call->in->identity_revoke, call->identity->who, call->identity->tls_key))
        return km_call_rv(
            call, CKR_ACTION_PROHIBITED,
            "this would revoke your own certificate" KM_REMEDY
            "use another officer's, or get a new one and revoke only the old key (--fingerprint)");

    if (call->parsed.operation != KM_OPERATION_OFFICER_REVOKE ||
        call->in->identity_revoke->allows_lockout || !km_call_is_changeable(call, call->policy))
        return KM_FLOW_CONTINUE;

    struct remaining *remaining = km_call_alloc(call, 1, sizeof(*remaining));
    KM_CHECK_MEMORY(call, remaining);

    remaining->call = call;
    if (!km_policy_is_changeable(call->policy, now_ms, is_revoked_afterwards, remaining))
        return km_call_rv(
            call, CKR_ACTION_PROHIBITED,
            "too few officers would remain to change the policy" KM_REMEDY
            "first apply one that allows another officer to or pins another approver, or add "
            "--allow-lockout, after which only `keymoot recover --reset-policy` can change it");

    body->needed = remaining->pointers;
    body->n_needed = remaining->n;
    return KM_FLOW_CONTINUE;
}

/* True if the identity's name is revoked, and no invitation has been made or used since. */
static bool is_wholly_revoked(const Kml__Identity *record)
{
    if (!record || !record->revocation || record->invitation || record->suspension)
        return false;

    for (size_t i = 0; i < record->n_keys; i++)
        if (!record->keys[i]->revocation)
            return false;
    return true;
}

static bool is_unchanged(const struct km_call *call)
{
    const Kmw__IdentityRevoke *in = call->in->identity_revoke;
    const Kml__Identity *record = call->prepared.extra;
    bool is_suspended = record && record->suspension;

    if (in->kind == SUSPEND)
        return is_suspended;
    if (in->kind == RESUME)
        return !is_suspended;
    if (in->key.len == 0)
        return in->kind == REVOKE && is_wholly_revoked(record);

    const Kml__IdentityKey *key = km_identity_key(record, in->key);
    return key && key->revocation;
}

/* Sets call->prepared.extra to the identity's record, or NULL. Reports a lockout before officers
 * are asked to approve the request. */
static enum km_flow prepare_revoke(struct km_call *call)
{
    const char *who = call->in->identity_revoke->who;
    Kml__IdentityRevoke unused = KML__IDENTITY_REVOKE__INIT;

    KM_STEP(km_call_sync(call));

    Kml__Identity *record = call->prepared.extra =
        km_store_table_get(call->service->store, KM_TABLE_IDENTITIES, who, strlen(who));
    KM_CHECK_MEMORY(call, !record || km_call_own_message(call, &record->base));

    return km_call_may(call, call->parsed.operation, NULL) ? check_lockout(call, &unused)
                                                           : KM_FLOW_CONTINUE;
}

/* A suspension is for emergencies. Ending it takes the same votes as making it permanent.
 * Revoked JWTs need no undoing, because their issuer replaces them. */
static void effects_of_revoke(struct km_call *call, struct km_effects *effects)
{
    const Kmw__IdentityRevoke *in = call->in->identity_revoke;

    km_effects_add_step(effects, in->kind != SUSPEND && in->kind != JWTS && !is_unchanged(call));
}

static bool is_caller_suspended(const struct km_call *call)
{
    const Kml__Credential caller = km_credential_of(call->identity);

    return km_store_standing(call->service->store, &caller) == KM_STANDING_SUSPENDED;
}

/* A review repeats the revocations of keys and issuers that the restored state does not know. */
static bool is_review(const struct km_call *call)
{
    return call->access.request->is_reviewer;
}

static enum km_flow check_revoke(struct km_call *call)
{
    const Kmw__IdentityRevoke *in = call->in->identity_revoke;

    /* A suspended approver may put a change to the vote, but make none alone. */
    if (is_caller_suspended(call) && !km_call_needs_approval(call))
        return km_caller_deny_suspended(call);
    if (in->kind == RESUME && is_wholly_revoked(call->prepared.extra))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "this identity is revoked" KM_REMEDY "`keymoot identity list` shows why");
    if (in->kind == RESUME || is_review(call))
        return KM_FLOW_CONTINUE;

    /* A typing error must not look like success. Other names may have an unseen certificate. */
    if ((in->kind == JWTS || km_is_issuer(in->who)) &&
        !km_policy_has_workloads(call->policy, in->who))
        return km_call_rv(
            call, CKR_ARGUMENTS_BAD,
            "this name is not in the policy's `issuers`, so nothing was changed" KM_REMEDY
            "check its spelling with `keymoot policy show`, or for a removed entry revoke the JWTs "
            "of its issuer");

    return KM_FLOW_CONTINUE;
}

/* Votes to end one suspension must not end a later one. */
static void describe_suspension(struct km_subject *subject,
                                const Kml__IdentityRevocation *suspension)
{
    uint64_t time_ms = htobe64(suspension->time_ms);

    km_subject_say(subject, "suspended by %s: %s", suspension->by, suspension->reason);
    km_subject_bind(subject, &time_ms, sizeof(time_ms));
    subject->approval.suspender = suspension->by;
}

/* Takes away the target's vote, and opens no approval that the others could never complete. */
static void exclude_target(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    Kml__Approval *approval = &subject->approval;

    approval->excluded = call->in->identity_revoke->who;
    for (size_t i = 0; i < call->policy->n_approvals; i++) {
        const struct km_approval_rule *rule = &call->policy->approvals[i];

        if (km_approval_rule_matches(rule, &call->access.queries[0]) &&
            km_quorum_voters(call, rule, approval) < km_quorum_need(call, rule, approval))
            subject->refusal =
                "too few other approvers remain to revoke this officer" KM_REMEDY "first apply "
                "a policy that pins another, or if that gets too few votes, use "
                "`keymoot recover --reset-policy`";
    }
}

static void describe_revoke(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const Kmw__IdentityRevoke *in = call->in->identity_revoke;
    const Kml__Identity *record = call->prepared.extra;

    km_subject_describe_arguments(subject);
    if (in->kind == RESUME && !is_unchanged(call))
        describe_suspension(subject, record->suspension);
    else if (in->key.len == 0 && !is_caller_suspended(call))
        subject->advice = "meanwhile, `keymoot identity suspend` needs no votes";

    /* An approver keeps the vote on a former key, which cannot vote itself. */
    if (call->parsed.operation == KM_OPERATION_OFFICER_REVOKE &&
        covers(in, in->who, km_policy_pinned_key(call->policy, in->who)))
        exclude_target(subject);
}

static enum km_flow execute_revoke(struct km_call *call)
{
    const Kmw__IdentityRevoke *in = call->in->identity_revoke;
    const uint8_t *pinned = km_policy_pinned_key(call->policy, in->who);
    Kml__IdentityRevoke body = KML__IDENTITY_REVOKE__INIT;

    /* This request needed no approval, so it must not commit anything. */
    if (is_unchanged(call)) {
        KM_STEP(km_change_replay(call)); /* an earlier attempt may have been applied just now */
        KM_STEP(km_change_await_revocations(call)); /* or may have been interrupted */
        call->out.is_unchanged = true;
        return km_call_done(call);
    }

    body.kind = (Kml__IdentityRevoke__Kind)in->kind;
    body.who = in->who;
    body.key = in->key;
    body.reason = in->reason;
    body.is_pinned = is_review(call) || (pinned && in->key.len == KM_TLS_KEY_LEN &&
                                         memcmp(pinned, in->key.data, KM_TLS_KEY_LEN) == 0);
    KM_STEP(check_lockout(call, &body));

    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_identity_revoke, effects_of_revoke, .parse = parse_revoke,
             .prepare = prepare_revoke, .check = check_revoke, .describe = describe_revoke,
             .execute = execute_revoke);
