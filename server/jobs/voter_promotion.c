/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that keeps the configured number of voters by replacing failed ones with standbys. The
 * leader first demotes a voter that has been down for the configured time, because such a voter
 * only raises the quorum. It then promotes a standby. It does neither unless a standby is ready.
 * Each step follows from the current membership alone, so a new leader continues where the old one
 * stopped. Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "server/service/call/audit.h"
#include "server/store/store_approval.h"

#include <inttypes.h>
#include <raft.h>
#include <string.h>

#define PERIOD_MS 1000
#define ASSIGN_TIMEOUT_MS 2000
#define LAG_MAX 1000 /* log entries that a standby may be behind when it is promoted */

/* Finds the member's entry, or reuses the oldest one. */
static struct km_last_seen *last_seen(struct km_voter_promotion *state, uint64_t id,
                                      uint64_t now_ms)
{
    struct km_last_seen *oldest = &state->seen[0];

    for (size_t i = 0; i < KM_REPLICA_MEMBERS_MAX; i++) {
        if (state->seen[i].id == id)
            return &state->seen[i];
        if (state->seen[i].up_ms < oldest->up_ms)
            oldest = &state->seen[i];
    }

    *oldest = (struct km_last_seen){id, now_ms};
    return oldest;
}

/* Updates state->seen. Returns a voter that has been down for `timeout_s`, or NULL. */
static const struct km_member *find_failed_voter(struct km_voter_promotion *state,
                                                 const struct km_members *cluster,
                                                 uint32_t timeout_s)
{
    const struct km_member *failed = NULL;
    uint64_t now_ms = km_now_ms();

    for (size_t i = 0; i < cluster->status.n_members; i++) {
        const struct km_member *member = &cluster->list[i];
        struct km_last_seen *seen = last_seen(state, member->id, now_ms);

        if (member->is_up)
            seen->up_ms = now_ms;
        if (member->role == RAFT_VOTER && now_ms >= seen->up_ms + 1000 * (uint64_t)timeout_s)
            failed = member;
    }

    return failed;
}

static bool zone_has_live_voter(const struct km_members *cluster, const char *zone)
{
    for (size_t i = 0; i < cluster->status.n_members; i++) {
        const struct km_member *member = &cluster->list[i];

        if (member->role == RAFT_VOTER && member->is_up && strcmp(member->zone, zone) == 0)
            return true;
    }

    return false;
}

/* Returns a standby that is up to date, preferably in a zone without a voter, or NULL. */
static const struct km_member *find_candidate(const struct km_members *cluster)
{
    const struct km_member *first = NULL;

    for (size_t i = 0; i < cluster->status.n_members; i++) {
        const struct km_member *member = &cluster->list[i];

        if (member->role != RAFT_STANDBY || !member->is_up ||
            member->applied + LAG_MAX < cluster->status.commit_index)
            continue;

        if (!zone_has_live_voter(cluster, member->zone))
            return member;
        if (!first)
            first = member;
    }

    return first;
}

struct used_approval {
    char target[32];
    uint64_t now_ms;
    uint64_t id;
};

/* There is at most one, because each use ends the earlier ones. */
static bool find_used_approval(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct used_approval *used = arg;
    const Kml__Approval *approval = value;

    (void)key;
    if (approval->is_used && strcmp(approval->target, used->target) == 0 &&
        km_approval_is_open(approval, approval->policy_version, used->now_ms))
        used->id = approval->id;
    return used->id == 0;
}

/* A used approval to change this server can be repeated, and would take effect a second time. */
static enum km_err end_used_approval(const struct km_job_env *env, uint64_t server_id)
{
    struct used_approval used = {.now_ms = km_replica_time_ms(env->replica)};
    Kml__Voter voter = KML__VOTER__INIT;
    Kml__ApprovalVote body = KML__APPROVAL_VOTE__INIT;
    Kml__Command command = km_command_of(&body.base);

    snprintf(used.target, sizeof(used.target), KM_APPROVAL_SERVER_TARGET, server_id);
    km_store_table_each(env->store, KM_TABLE_APPROVALS, find_used_approval, &used);
    if (used.id == 0)
        return KM_OK;

    voter.who = "auto-promote";
    body.id = used.id;
    body.voter = &voter;
    body.rejects = true;
    return km_service_propose(env->service, &command, ASSIGN_TIMEOUT_MS, NULL);
}

static enum km_err assign_role(const struct km_job_env *env, uint64_t id, int role)
{
    const struct km_audit_arg args[] = {
        {.name = "id", .number = id},
        {.name = "role", .text = role == RAFT_VOTER ? "voter" : "standby"},
    };
    const struct km_audit_event event = {.operation = "cluster.assign", .args = args, .n_args = 2};

    KM_TRY(km_replica_await_quorum(env->replica, id, role == RAFT_VOTER, ASSIGN_TIMEOUT_MS));
    KM_TRY(km_service_audit_proposal(env->service, event));
    KM_TRY(end_used_approval(env, id));
    return km_replica_assign(env->replica, id, role, ASSIGN_TIMEOUT_MS);
}

static void assign_and_log(const struct km_job_env *env, uint64_t id, int role, uint32_t n_wanted)
{
    enum km_err err = assign_role(env, id, role);

    km_log(KM_LOG_WARN, "to keep %u voters, server %" PRIu64 " becomes a %s: %s", n_wanted, id,
           role == RAFT_VOTER ? "voter" : "standby, because it has been down for too long",
           err ? km_err_text(err) : "done");
}

unsigned km_job_promote_voters(void *arg)
{
    struct km_voter_promotion *state = arg;
    const struct km_job_env *env = state->env;
    struct km_members cluster;
    uint32_t timeout_s;

    if (!km_replica_is_leader(env->replica)) {
        memset(state->seen, 0, sizeof(state->seen));
        return PERIOD_MS;
    }

    uint32_t n_wanted = km_store_auto_promote(env->store, &timeout_s);
    km_replica_status(env->replica, &cluster.status, cluster.list, KM_REPLICA_MEMBERS_MAX);

    const struct km_member *failed = find_failed_voter(state, &cluster, timeout_s);
    const struct km_member *candidate = find_candidate(&cluster);
    if (n_wanted == 0 || !candidate)
        return PERIOD_MS;

    if (failed)
        assign_and_log(env, failed->id, RAFT_STANDBY, n_wanted);
    else if (km_members_voters(&cluster) < n_wanted)
        assign_and_log(env, candidate->id, RAFT_VOTER, n_wanted);

    return PERIOD_MS;
}
