/* SPDX-License-Identifier: Apache-2.0
 *
 * Waits for the votes on an approval. It polls the approval instead of repeating the request, which
 * would be audited each time, and would open a new approval after a rejection. The requester's vote
 * is an ordinary one, so the servers alone decide whether it counts. Main thread.
 */
#include "cli/client/approval_wait.h"

#include "common/util/clock.h"
#include "common/util/log.h"

#include <inttypes.h>
#include <string.h>
#include <unistd.h>

#define POLL_S 1
#define ID_FORMAT "%016" PRIx64

struct waiter {
    struct km_client *client;
    uint64_t id;
    uint64_t expires_ms; /* UINT64_MAX until it is known */
    bool has_tried_vote;
    unsigned n_missing; /* as last reported */
};

struct approval_wait approval_wait;

unsigned approval_votes_missing(const Kmw__ApprovalInfo *approval)
{
    unsigned most = 0;

    for (size_t i = 0; i < approval->n_quorums; i++) {
        const Kmw__ApprovalQuorum *quorum = approval->quorums[i];

        if (quorum->need > quorum->n_approved_by + most)
            most = quorum->need - (unsigned)quorum->n_approved_by;
    }

    return most;
}

static enum km_err send_vote(struct km_client *client, Kmw__Request__OpCase op, uint64_t id,
                             struct km_error *error)
{
    Kmw__ApprovalVote body = KMW__APPROVAL_VOTE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;

    body.id = id;
    request.op_case = op;
    request.approval_approve = &body; /* approval_reject has the same type and place */
    return cluster_try_call(client, &request, NULL, error);
}

/* True if the caller is the requester, and an approver who has not voted. */
static bool lacks_own_vote(struct km_client *client, const Kmw__ApprovalInfo *approval)
{
    struct km_tls *tls = km_client_tls(client);
    bool is_own = tls && strcmp(km_tls_self(tls)->who, approval->requester) == 0;

    km_tls_unref(tls);
    for (size_t i = 0; is_own && i < approval->n_quorums; i++)
        for (size_t k = 0; k < approval->quorums[i]->n_may_approve; k++)
            if (strcmp(approval->quorums[i]->may_approve[k], approval->requester) == 0)
                return true;

    return false;
}

/* A refused vote does not end the wait, because the other approvers may be enough. */
static void cast_own_vote(struct waiter *waiter)
{
    struct km_error error = {0};
    enum km_err err =
        send_vote(waiter->client, KMW__REQUEST__OP_APPROVAL_APPROVE, waiter->id, &error);

    waiter->has_tried_vote = err != KM_ERR_NET;
    if (err == KM_OK)
        fputs("Your own vote is counted.\n", stderr);
    else
        km_log(KM_LOG_WARN, "cannot cast your own vote: %s", KM_ERROR_TEXT(&error));
}

static void report_progress(struct waiter *waiter, unsigned n_missing)
{
    char time[KM_TIME_SIZE];

    if (n_missing != waiter->n_missing)
        km_print(stderr, "Waiting for %u more vote%s, until %s.\n", n_missing,
                 n_missing == 1 ? "" : "s", km_format_time(waiter->expires_ms, time));
    if (waiter->n_missing == 0)
        km_print(stderr,
                 "If this command is interrupted, repeat it unchanged. Each approver runs:\n"
                 "  keymoot approval approve " ID_FORMAT "\n",
                 waiter->id);

    waiter->n_missing = n_missing;
}

static enum km_err describe_end(const Kmw__ApprovalInfo *approval, struct km_error *error)
{
    if (strcmp(approval->state, "used") == 0)
        km_error_set(error,
                     "was used by another command" KM_REMEDY "check whether that made the change");
    else if (strcmp(approval->state, "rejected") == 0)
        km_error_set(error, "was rejected by %s" KM_REMEDY "repeat the command to ask again",
                     approval->rejected_by);
    else if (strcmp(approval->state, "expired") == 0)
        km_error_set(error, "has expired" KM_REMEDY "repeat the command to ask again");
    else
        km_error_set(error,
                     "is void because the policy has changed" KM_REMEDY "repeat the command");

    km_error_amend(error, "approval " ID_FORMAT " %s", approval->id, error->cause);
    return strcmp(approval->state, "rejected") == 0 ? KM_ERR_DENIED : KM_ERR_REFUSED;
}

/* Returns KM_ERR_PENDING if the wait continues. */
static enum km_err poll_approval(struct waiter *waiter, struct km_error *error)
{
    Kmw__ApprovalList body = KMW__APPROVAL_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.id = waiter->id;

    /* An approval is replicated, so it outlasts an outage. */
    enum km_err err = cluster_try_call(waiter->client, &request, &reply, error);
    if (err == KM_ERR_NET && (uint64_t)km_utc_ms() < waiter->expires_ms)
        return KM_ERR_PENDING;
    if (err != KM_OK)
        return err;
    if (reply->approvals->n_approvals != 1)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    const Kmw__ApprovalInfo *approval = reply->approvals->approvals[0];
    if (strcmp(approval->state, "approved") == 0)
        return KM_OK;
    if (strcmp(approval->state, "pending") != 0)
        return describe_end(approval, error);

    waiter->expires_ms = approval->expires_ms;
    if (!waiter->has_tried_vote && lacks_own_vote(waiter->client, approval))
        cast_own_vote(waiter);
    else
        report_progress(waiter, approval_votes_missing(approval));
    return KM_ERR_PENDING;
}

static enum km_err wait_for_votes(struct km_client *client, uint64_t id, struct km_error *error)
{
    struct waiter waiter = {.client = client, .id = id, .expires_ms = UINT64_MAX};
    struct km_error cause = {0};
    const int64_t start_ms = km_boot_ms();
    enum km_err err;

    fflush(stdout);
    while ((err = poll_approval(&waiter, &cause)) == KM_ERR_PENDING)
        sleep(POLL_S);
    approval_wait.spent_ms += km_boot_ms() - start_ms;

    /* `error` keeps the code of the request's own refusal, which callers may interpret. */
    if (err != KM_OK) {
        km_error_copy(error, &cause);
        error->request = cause.request;
        error->request.approval_id = id;
    }
    return err;
}

/* The objects changed during the wait for `previous`, so the server opened the new approval `id`.
 * Withdraws it, because the requester has not seen what it would allow. */
static enum km_err give_up(struct km_client *client, uint64_t id, uint64_t previous,
                           struct km_error *error)
{
    send_vote(client, KMW__REQUEST__OP_APPROVAL_REJECT, id, NULL);

    /* Keep `previous` if another command has just used it, and may need it for its retries. */
    if (wait_for_votes(client, previous, error) == KM_OK) {
        send_vote(client, KMW__REQUEST__OP_APPROVAL_REJECT, previous, NULL);
        km_error_set(error,
                     "approval " ID_FORMAT
                     " no longer applies, because its objects have changed" KM_REMEDY
                     "repeat the command to ask again",
                     previous);
    }

    return KM_ERR_REFUSED;
}

enum km_err approval_obtain(struct km_client *client, Kmw__Request *request, uint64_t id,
                            uint64_t previous, struct km_error *error)
{
    enum km_err err;

    /* After a rejection, do not vote or wait for the command's other parts. */
    if (!cli_options.waits_for_approval || approval_wait.has_failed)
        return KM_ERR_PENDING;

    /* The same approval is pending again if a voter was revoked at the last moment. */
    if (previous == 0 || previous == id)
        err = wait_for_votes(client, id, error);
    else
        err = give_up(client, id, previous, error);

    if (err == KM_OK && approval_wait.recheck)
        err = approval_wait.recheck(error);

    /* The client session may have expired. Its change was refused, so a new one is safe. */
    if (err == KM_OK && request->change)
        err = cluster_try_register(client, request->change, error);

    approval_wait.has_failed = err != KM_OK;
    if (err == KM_OK)
        *error = (struct km_error){0};
    return err;
}
