/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that this server's store is recent enough for a call. Runs on the call's thread.
 */
#include "server/service/call/sync.h"

#include "server/service/call/call.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/state/policy_cache.h"
#include "server/service/state/state_private.h"

#define TIME_LEVEL 3 /* the feature level of Request.time_ms */

enum km_flow km_call_no_lease(struct km_call *call)
{
    struct km_replica *replica = call->service->replica;
    struct km_error error = {0};

    call->out.lacks_majority = km_replica_has_lost_quorum(replica);
    km_replica_explain_no_lease(replica, &error);
    return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, KM_ERROR_TEXT(&error));
}

enum km_flow km_call_require_quorum(struct km_call *call)
{
    return km_replica_lacks_majority(call->service->replica, NULL, 0) ? km_call_no_lease(call)
                                                                      : KM_FLOW_CONTINUE;
}

static enum km_flow sync_result(struct km_call *call, enum km_err err, const char *what)
{
    if (!err)
        return KM_FLOW_CONTINUE;

    /* Nothing was changed, so the client may safely retry on another server. */
    return km_call_err(call, err == KM_ERR_UNDECIDED ? KM_ERR_TIMEOUT : err, what);
}

/* A strict read also makes the client correct its clock, so that it needs no other. */
static enum km_err read_leader(struct km_call *call, unsigned deadline_ms)
{
    struct km_replica *replica = call->service->replica;

    if (call->is_time_confirmed || km_replica_read_covers(replica, call->in->time_ms))
        return km_replica_sync(replica, deadline_ms);

    enum km_err err = km_replica_sync_strict(replica, deadline_ms);
    call->is_time_confirmed = err == KM_OK;
    return err;
}

enum km_flow km_call_sync(struct km_call *call)
{
    KM_STEP(km_call_require_quorum(call));
    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    enum km_err err = read_leader(call, km_call_left_ms(call));
    return sync_result(call, err, "synchronizing with the leader");
}

enum km_flow km_call_require_current(struct km_call *call)
{
    if (call->row->kind != KM_KIND_LOOKUP || !call->sync.is_behind)
        return KM_FLOW_CONTINUE;

    call->must_catch_up = true;
    return KM_FLOW_REPLY;
}

/* A change that allows more returns only when every server has it or has lost its lease. A backup
 * activates versions and allows rewraps without that wait. And an earlier attempt at a change may
 * have succeeded. */
static bool is_covered_by_lease(const struct km_call *call)
{
    for (size_t i = 0; i < KM_KEY_ROLES; i++)
        if (call->resolved.keys[i] && call->resolved.keys[i]->policy_object.version.awaits_backup)
            return false;

    return !call->in->change && !(call->parsed.use && call->parsed.use->rewrap);
}

static bool has_newer_state(const struct km_call *call)
{
    struct km_service *service = call->service;
    struct km_token token;

    if (km_store_index(service->store) == call->sync.start_index)
        return false;
    if (!km_call_is_large(call) || !call->resolved.has_token)
        return true;

    /* Some entry arrives during any slow call, and each repetition would lose its place to another
     * large call. So repeat those only after a change of their token or the policy. */
    return !km_store_token(service->store, call->resolved.token.id, &token) ||
           token.version != call->resolved.token.version ||
           !km_policy_cache_is_current(service, call->policies);
}

enum km_flow km_call_confirm_refusal(struct km_call *call)
{
    struct km_replica *replica = call->service->replica;
    enum km_err err = KM_ERR_NOT_LEADER;

    /* Keep the refusal while the call waits, so that it is audited however the wait ends. */
    call->sync.is_confirming = true;
    call->out.is_unconfirmed = is_covered_by_lease(call);

    /* Concurrent waits share one message to the leader, so refusals cannot flood it. */
    if (!km_replica_lacks_majority(replica, NULL, 0)) {
        if (call->context < KM_CONTEXT_BLOCKING)
            return KM_FLOW_NEEDS_BLOCKING;
        err = read_leader(call,
                          call->out.is_unconfirmed ? KM_CALL_WAIT_MIN_MS : km_call_left_ms(call));
    }

    if (err && call->out.is_unconfirmed)
        return KM_FLOW_REPLY;
    KM_STEP(sync_result(call, err, "confirming a refusal with the leader"));

    call->is_confirmed = true;
    call->sync.is_confirming = false;
    call->out.is_unconfirmed = false;
    return has_newer_state(call) ? KM_FLOW_CONTINUE : KM_FLOW_REPLY;
}

static enum km_flow confirm_with_majority(struct km_call *call, const char *what)
{
    KM_STEP(km_call_require_quorum(call));
    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    enum km_err err = km_replica_sync_strict(call->service->replica, km_call_left_ms(call));
    return sync_result(call, err, what);
}

enum km_flow km_call_compare_clocks(struct km_call *call)
{
    struct km_replica *replica = call->service->replica;

    if ((call->row->flags & KM_ROW_NO_LEASE) || call->is_time_confirmed ||
        km_replica_lease_covers(replica, call->in->time_ms))
        return KM_FLOW_CONTINUE;
    if (!km_replica_has_lease(replica))
        return km_call_no_lease(call);

    KM_STEP(confirm_with_majority(call, "confirming the lease (the client's clock is ahead)"));
    call->is_time_confirmed = true;
    return KM_FLOW_CONTINUE;
}

void km_call_report_timing(struct km_call *call)
{
    struct km_replica *replica = call->service->replica;
    struct km_replica_waits waits = km_replica_waits(replica);

    call->out.election_wait_ms = waits.election_ms;
    call->out.revocation_wait_ms = waits.revocation_ms;

    /* The client then sends its own time to every server, so all must know that field. */
    if (km_store_feature_level(call->service->store) >= TIME_LEVEL) {
        call->out.time_ms = km_call_time_ms(call);
        call->out.resets_time = call->is_time_confirmed && km_replica_is_time_settled(replica);
    }
}

enum km_flow km_call_confirm(struct km_call *call)
{
    if (!call->resolved.has_token || !call->resolved.token.is_strict)
        return KM_FLOW_CONTINUE;
    return confirm_with_majority(call, "confirming the key use with a majority");
}
