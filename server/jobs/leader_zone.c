/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that moves leadership to the preferred zone. A voter in the preferred zone asks a leader
 * outside it for the leadership. The voter decides, because only it knows whether it is healthy. It
 * must have been so for a while, and for twice as long after each request, so that a server that
 * cannot keep the leadership does not cause one election after another. Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/client/client.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "server/service/call/audit.h"
#include "server/store/store_members.h"

#include <raft.h>
#include <string.h>

#define PERIOD_MS 1000
#define TRANSFER_TIMEOUT_MS 5000
#define FIRST_WAIT_MS 10000
#define DOUBLINGS_MAX 6
#define FORGET_MS (30 * 60 * 1000) /* after this long without a request, the wait starts over */

/* Where this server and the leader are, relative to the preferred zone. */
struct position {
    bool is_preferred; /* this server is a voter in it */
    bool is_leader_outside;
};

static struct position find_position(const struct km_job_env *env, const char *zone)
{
    struct km_replica_status status;
    struct km_member members[KM_SERVERS_MAX];
    struct position position = {0};

    km_replica_status(env->replica, &status, members, KM_SERVERS_MAX);
    for (size_t i = 0; i < status.n_members; i++) {
        bool is_in_zone = strcmp(members[i].zone, zone) == 0;

        if (members[i].id == env->server_id)
            position.is_preferred = is_in_zone && members[i].role == RAFT_VOTER;
        if (members[i].is_leader)
            position.is_leader_outside = !is_in_zone && members[i].is_up;
    }

    return position;
}

static void request_leadership(const struct km_job_env *env, const char *zone)
{
    const struct km_audit_arg arg = {.name = "id", .number = env->server_id};
    const struct km_audit_event event = {
        .operation = "cluster.transfer-leader", .args = &arg, .n_args = 1};

    enum km_err err = km_service_audit_proposal(env->service, event);
    if (!err)
        err = km_replica_transfer(env->replica, env->server_id, TRANSFER_TIMEOUT_MS);

    km_log(err ? KM_LOG_WARN : KM_LOG_INFO,
           "taking over as leader, because zone %s is preferred: %s", zone,
           err ? km_err_text(err) : "done");
}

unsigned km_job_follow_leader_zone(void *arg)
{
    struct km_leader_zone *state = arg;
    const struct km_job_env *env = state->env;
    struct km_settings settings = km_store_settings(env->store);
    struct position position = find_position(env, settings.leader_zone);
    int64_t now_ms = km_now_ms();

    if (!position.is_preferred || now_ms > state->requested_ms + FORGET_MS)
        state->n_requests = 0;

    if (!position.is_preferred || !position.is_leader_outside ||
        !km_service_is_healthy(env->service, NULL)) {
        state->ready_since_ms = 0;
        return PERIOD_MS;
    }

    if (state->ready_since_ms == 0)
        state->ready_since_ms = now_ms;
    if (now_ms < state->ready_since_ms + (FIRST_WAIT_MS << state->n_requests))
        return PERIOD_MS;

    request_leadership(env, settings.leader_zone);
    state->ready_since_ms = 0;
    state->requested_ms = now_ms;
    if (state->n_requests < DOUBLINGS_MAX)
        state->n_requests++;
    return PERIOD_MS;
}
