/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands that request, vote on and use approvals, and their readers. The log orders the uses,
 * so only one attempt gets an approval, whichever servers the attempts arrive at. See state/state.h
 * for the locking rules.
 */
#include "server/store/store_approval.h"

#include "server/store/governance/governance.h"
#include "server/store/store_identity.h"
#include "server/store/store_policy.h"

#include <endian.h>
#include <string.h>

bool km_approval_is_open(const Kml__Approval *approval, uint64_t policy_version, uint64_t now_ms)
{
    return approval->rejected_by[0] == '\0' && approval->policy_version == policy_version &&
           now_ms < approval->expires_ms;
}

static Kml__Credential requester_of(const Kml__Approval *approval)
{
    Kml__Credential requester = KML__CREDENTIAL__INIT;

    requester.who = approval->requester;
    requester.key = approval->requester_key;
    requester.issuer = approval->issuer;
    requester.issued_s = approval->issued_s;
    return requester;
}

const char *km_approval_final_state(struct km_store *store, const Kml__Approval *approval,
                                    uint64_t policy_version, uint64_t now_ms)
{
    const Kml__Credential requester = requester_of(approval);

    if (approval->is_used)
        return "used";
    if (approval->rejected_by[0] != '\0')
        return "rejected";
    if (now_ms >= approval->expires_ms)
        return "expired";
    if (km_store_standing(store, &requester) == KM_STANDING_REVOKED)
        return "void";

    return approval->policy_version != policy_version ? "void" : NULL;
}

bool km_approval_is_from(const Kml__Approval *approval, const char *who, ProtobufCBinaryData key)
{
    return strcmp(approval->requester, who) == 0 && km_bytes_cmp(approval->requester_key, key) == 0;
}

/* True if the approval is unused, or was used by `attempt`; see kml.ApprovalUse. */
static bool admits(const Kml__Approval *approval, ProtobufCBinaryData attempt)
{
    return !approval->is_used || km_bytes_cmp(approval->attempt, attempt) == 0;
}

static void put(struct km_state *state, const Kml__Approval *approval)
{
    uint64_t key = htobe64(approval->id);

    km_table_put(state, KM_TABLE_APPROVALS, &key, sizeof(key), &approval->base);
}

static const Kml__Approval *get(const struct km_state *state, uint64_t id)
{
    uint64_t key = htobe64(id);

    return km_table_get(state, KM_TABLE_APPROVALS, &key, sizeof(key));
}

static bool is_open(const struct km_state *state, const Kml__Approval *approval)
{
    return km_approval_is_open(approval, km_state_policy_version(state), state->time_ms);
}

static uint64_t time_after(const struct km_state *state, uint64_t delay_ms)
{
    return delay_ms < UINT64_MAX - state->time_ms ? state->time_ms + delay_ms : UINT64_MAX;
}

/* --- requesting --- */

/* The approvals that count toward one limit. */
struct share {
    size_t n;
    const Kml__Approval *oldest_finished;
};

struct survey {
    bool has_duplicate;
    struct share identity;
    struct share role;
};

static void count(struct share *share, const Kml__Approval *approval, bool is_finished)
{
    const Kml__Approval *oldest = share->oldest_finished;

    share->n++;
    if (is_finished && (!oldest || approval->created_ms < oldest->created_ms))
        share->oldest_finished = approval;
}

/* A workload can have any number of keys, so its replicas count as one identity. */
static bool has_same_requester(const Kml__Approval *approval, const Kml__Approval *other)
{
    if (approval->issuer[0] != '\0' && other->issuer[0] != '\0')
        return strcmp(approval->requester, other->requester) == 0;
    return km_approval_is_from(approval, other->requester, other->requester_key);
}

static struct survey survey_approvals(const struct km_state *state, const Kml__Approval *wanted)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_APPROVALS};
    size_t role_len = strcspn(wanted->requester, "/") + 1; /* a requester is ROLE/NAME */
    struct survey survey = {0};
    const Kml__Approval *approval;

    while ((approval = km_table_next(state, &cursor))) {
        const Kml__Credential requester = requester_of(approval);
        bool is_finished = approval->is_used || !is_open(state, approval) ||
                           km_identity_standing(state, &requester) == KM_STANDING_REVOKED;

        survey.has_duplicate |= !is_finished && km_bytes_cmp(approval->digest, wanted->digest) == 0;
        if (has_same_requester(approval, wanted))
            count(&survey.identity, approval, is_finished);
        if (strncmp(approval->requester, wanted->requester, role_len) == 0)
            count(&survey.role, approval, is_finished);
    }

    return survey;
}

/* Finished approvals stay for `keymoot approval list` until their place is needed. */
static bool make_room(struct km_state *state, const struct survey *survey, struct km_outcome *ret)
{
    bool is_own_limit = survey->identity.n >= KM_APPROVALS_PER_IDENTITY;
    const struct share *full = is_own_limit ? &survey->identity : &survey->role;

    if (!is_own_limit && survey->role.n < KM_APPROVALS_PER_ROLE)
        return true;
    if (!full->oldest_finished)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "this needs an approval, but this %s is already waiting for %zu" KM_REMEDY
                         "see `keymoot approval list`, and reject some",
                         is_own_limit ? "identity" : "role", full->n);

    uint64_t key = htobe64(full->oldest_finished->id);
    km_table_remove(state, KM_TABLE_APPROVALS, &key, sizeof(key));
    return true;
}

bool km_apply_approval_request(struct km_state *state, const Kml__ApprovalRequest *body,
                               struct km_outcome *ret)
{
    const Kml__Approval *wanted = body->approval;

    if (!wanted || wanted->id == 0 || wanted->digest.len != KM_APPROVAL_DIGEST_LEN ||
        !km_text_fits(wanted->requester, KM_STORE_IDENTITY_MAX) || wanted->n_voters > 0 ||
        wanted->is_used)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the request for approval is malformed");
    if (wanted->policy_version != km_state_policy_version(state) || get(state, wanted->id))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the policy changed, or the id is taken");

    const struct survey survey = survey_approvals(state, wanted);
    if (survey.has_duplicate)
        return true;
    if (!make_room(state, &survey, ret))
        return false;

    Kml__Approval approval = *wanted;
    approval.created_ms = state->time_ms;
    approval.expires_ms = time_after(state, body->within_ms);
    put(state, &approval);
    return true;
}

/* --- voting --- */

static bool has_voted(const Kml__Approval *approval, const Kml__Voter *voter)
{
    for (size_t i = 0; i < approval->n_voters; i++)
        if (strcmp(approval->voters[i]->who, voter->who) == 0 ||
            km_bytes_cmp(approval->voters[i]->tls_key, voter->tls_key) == 0)
            return true;

    return false;
}

static bool add_voter(struct km_state *state, Kml__Approval approval, Kml__Voter *voter,
                      struct km_outcome *ret)
{
    Kml__Voter *voters[KM_APPROVAL_VOTERS_MAX];

    if (approval.n_voters >= KM_APPROVAL_VOTERS_MAX)
        return km_refuse(ret, CKR_ACTION_PROHIBITED, "the approval has too many votes");

    for (size_t i = 0; i < approval.n_voters; i++)
        voters[i] = approval.voters[i];

    voters[approval.n_voters++] = voter;
    approval.voters = voters;
    put(state, &approval);
    return true;
}

bool km_apply_approval_vote(struct km_state *state, const Kml__ApprovalVote *body,
                            struct km_outcome *ret)
{
    const Kml__Approval *stored = get(state, body->id);

    if (!stored || !body->voter || !km_text_fits(body->voter->who, KM_STORE_IDENTITY_MAX))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "no such approval, or no voter");

    bool is_rejected = stored->rejected_by[0] != '\0';
    if (body->rejects && is_rejected)
        return true;
    if (!body->rejects && !is_rejected && has_voted(stored, body->voter))
        return true;
    if (!is_open(state, stored) || (stored->is_used && !body->rejects))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the approval is used, rejected, expired or void" KM_REMEDY
                         "the requester must repeat the change to get a new one");

    if (ret->trial)
        return true;
    if (!body->rejects)
        return add_voter(state, *stored, body->voter, ret);

    Kml__Approval approval = *stored;
    approval.rejected_by = body->voter->who;
    put(state, &approval);
    return true;
}

/* --- using --- */

/* Repeating an earlier change of the same target would undo the one that is being made. */
void km_approvals_end_used(struct km_state *state, const char *target)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_APPROVALS};
    const Kml__Approval *stored;

    while ((stored = km_table_next(state, &cursor))) {
        Kml__Approval approval = *stored;

        if (approval.is_used && strcmp(approval.target, target) == 0 &&
            approval.expires_ms > state->time_ms) {
            approval.expires_ms = 0; /* stays in the past if the cluster time steps back */
            put(state, &approval);
        }
    }
}

bool km_apply_approval_use(struct km_state *state, const Kml__ApprovalUse *body,
                           struct km_outcome *ret)
{
    const Kml__Approval *stored = get(state, body->id);
    uint64_t retry_end_ms = time_after(state, KM_APPROVAL_RETRY_MS);

    if (!stored || !is_open(state, stored) || !admits(stored, body->attempt))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the approval has just been used or ended");
    if (stored->is_used)
        return true;

    if (stored->target[0] != '\0')
        km_approvals_end_used(state, stored->target);

    Kml__Approval approval = *stored;
    approval.is_used = true;
    approval.attempt = body->attempt;
    if (body->attempt.len > 0 || approval.expires_ms < retry_end_ms)
        approval.expires_ms = retry_end_ms;

    put(state, &approval);
    return true;
}

/* --- readers --- */

Kml__Approval *km_store_approval(struct km_store *store, uint64_t id)
{
    uint64_t key = htobe64(id);

    return km_store_table_get(store, KM_TABLE_APPROVALS, &key, sizeof(key));
}

Kml__Approval *km_store_find_approval(struct km_store *store, ProtobufCBinaryData digest,
                                      ProtobufCBinaryData attempt, uint64_t now_ms)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_APPROVALS};
    const uint64_t policy_version = km_store_policy_version(store);
    const Kml__Approval *found = NULL;
    const Kml__Approval *approval;

    pthread_rwlock_rdlock(&store->lock);
    while (!(found && found->is_used) && (approval = km_table_next(store->state, &cursor)))
        if (km_bytes_cmp(approval->digest, digest) == 0 &&
            km_approval_is_open(approval, policy_version, now_ms) && admits(approval, attempt))
            found = approval;

    Kml__Approval *copy = found ? km_xmessage_dup(&found->base) : NULL;
    pthread_rwlock_unlock(&store->lock);
    return copy;
}
