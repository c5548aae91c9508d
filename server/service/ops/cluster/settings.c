/* SPDX-License-Identifier: Apache-2.0
 *
 * Changes the cluster's settings: automatic promotion, the timers, the leader's zone and the
 * feature level. Each change is one log command. Runs on a thread that may block.
 */
#include "common/util/sanitize.h"
#include "server/service/ops/cluster/status.h"
#include "server/service/governance/policy_mistakes.h"
#include "server/service/ops/operations.h"

#include <raft.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define UNAPPROVED_LEASE_MAX_MS (4 * KM_ELECTION_MAX_MS) /* outlasts the longest election */

static enum km_flow parse_auto_promote(struct km_call *call)
{
    km_call_audit_number(call, "voters", call->in->cluster_auto_promote->voters);
    km_call_audit_number(call, "timeout_s", call->in->cluster_auto_promote->after_s);
    return KM_FLOW_CONTINUE;
}

static void describe_auto_promote(struct km_subject *subject)
{
    const Kmw__ClusterAutoPromote *in = subject->call->in->cluster_auto_promote;

    km_subject_allow_repetition(subject);
    strcpy(subject->target, "auto-promote");

    if (in->voters == 0)
        km_subject_say(subject, "turn automatic promotion off");
    else
        km_subject_say(subject, "keep %u voters, and replace one that is down for %u s", in->voters,
                       in->after_s);
}

static enum km_flow execute_auto_promote(struct km_call *call)
{
    Kml__AutoPromote body = KML__AUTO_PROMOTE__INIT;

    body.voters = call->in->cluster_auto_promote->voters;
    body.after_s = call->in->cluster_auto_promote->after_s;
    return km_change_run(call, &body.base);
}

KM_DEFINE_OP(km_op_cluster_auto_promote, km_effects_of_operation, .parse = parse_auto_promote,
             .describe = describe_auto_promote, .execute = execute_auto_promote);

static enum km_flow parse_set(struct km_call *call)
{
    const Kmw__ClusterSet *in = call->in->cluster_set;

    if (in->leader_zone[0] != '\0' && !(in->sets_leader_zone && km_is_name(in->leader_zone)))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the leader zone is not a valid zone name");

    if (in->election_ms != 0)
        km_call_audit_number(call, "election_ms", in->election_ms);
    if (in->lease_ms != 0)
        km_call_audit_number(call, "lease_ms", in->lease_ms);
    if (in->sets_leader_zone)
        km_call_audit_text(call, "leader_zone", in->leader_zone);
    return KM_FLOW_CONTINUE;
}

/* Timers that are too short leave no server with a lease, and so prevent every vote. One operator
 * may therefore lengthen them. */
static void effects_of_set(struct km_call *call, struct km_effects *effects)
{
    const Kmw__ClusterSet *in = call->in->cluster_set;
    const struct km_settings now = km_store_settings(call->service->store);
    bool shortens = (in->election_ms != 0 && in->election_ms < now.election_ms) ||
                    (in->lease_ms != 0 && in->lease_ms < now.lease_ms);
    bool delays_revocations = in->lease_ms > MAX(now.lease_ms, UNAPPROVED_LEASE_MAX_MS);
    bool changes_zone = in->sets_leader_zone && strcmp(in->leader_zone, now.leader_zone) != 0;

    km_effects_add_step(effects, shortens || delays_revocations || changes_zone);
}

static void describe_set(struct km_subject *subject)
{
    km_subject_allow_repetition_while(subject,
                                      km_store_settings(subject->call->service->store).index);
    km_subject_describe_arguments(subject);
}

static bool has_voter_in(const struct km_member *members, size_t n, const char *zone)
{
    for (size_t i = 0; i < n; i++)
        if (members[i].role == RAFT_VOTER && strcmp(members[i].zone, zone) == 0)
            return true;

    return false;
}

/* Refuses a zone in which no server could lead, which is probably mistyped. */
static enum km_flow check_leader_zone(struct km_call *call, const struct km_member *members,
                                      size_t n, const char *zone)
{
    char zones[KM_ERROR_CAUSE_MAX] = "";
    size_t len = 0;

    if (has_voter_in(members, n, zone))
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < n && len < sizeof(zones); i++)
        if (members[i].role == RAFT_VOTER && !has_voter_in(members, i, members[i].zone))
            len += (size_t)snprintf(zones + len, sizeof(zones) - len, "%s%s", len > 0 ? ", " : "",
                                    members[i].zone);

    return km_call_rv(call, CKR_ARGUMENTS_BAD,
                      "no voter is in zone '%s'" KM_REMEDY "the zones with voters are %s", zone,
                      zones);
}

/* Refuses an election timeout with which no leader would last long enough to commit a change. */
static enum km_flow check_election_timeout(struct km_call *call, const struct km_member *members,
                                           size_t n, unsigned election_ms)
{
    for (size_t i = 0; i < n; i++) {
        unsigned round_trip_ms = members[i].round_trip_us / 1000;

        if (members[i].role == RAFT_VOTER &&
            election_ms < KM_ELECTION_ROUND_TRIPS_MIN * round_trip_ms)
            return km_call_rv(call, CKR_ARGUMENTS_BAD,
                              "the round trip to server %s takes %u ms, too long for this election "
                              "timeout" KM_REMEDY "use five times the round trip",
                              members[i].name, round_trip_ms);
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_set(struct km_call *call)
{
    const Kmw__ClusterSet *in = call->in->cluster_set;
    Kml__SettingsChange body = KML__SETTINGS_CHANGE__INIT;
    const struct km_members *members = km_call_members(call);

    KM_CHECK_MEMORY(call, members);

    /* A longer timeout is never refused: it is the remedy for round trips that are too long. */
    if (in->election_ms != 0 &&
        in->election_ms < km_store_settings(call->service->store).election_ms)
        KM_STEP(check_election_timeout(call, members->list, members->status.n_members,
                                       in->election_ms));
    if (in->leader_zone[0] != '\0')
        KM_STEP(check_leader_zone(call, members->list, members->status.n_members, in->leader_zone));

    body.election_ms = in->election_ms;
    body.lease_ms = in->lease_ms;
    body.sets_leader_zone = in->sets_leader_zone;
    body.leader_zone = in->leader_zone;

    enum km_flow flow = km_change_run(call, &body.base);
    Kmw__ClusterSettings *out = call->outcome.is_committed ? km_call_settings(call) : NULL;

    return out ? km_call_reply(call, &out->base) : flow;
}

KM_DEFINE_OP(km_op_cluster_set, effects_of_set, .parse = parse_set, .describe = describe_set,
             .execute = execute_set);

static enum km_flow parse_upgrade(struct km_call *call)
{
    km_call_audit_number(call, "level", call->in->cluster_upgrade->level);
    return KM_FLOW_CONTINUE;
}

static enum km_flow check_upgrade(struct km_call *call)
{
    /* A restore raises the level to 2 unchecked, so every later step checks too. */
    if (call->in->cluster_upgrade->level > km_store_feature_level(call->service->store))
        return km_call_check_stored_policy(call);
    return KM_FLOW_CONTINUE;
}

static void describe_upgrade(struct km_subject *subject)
{
    km_subject_allow_repetition(subject);
    km_subject_say(subject, "permanently raise the feature level to %u",
                   subject->call->in->cluster_upgrade->level);
}

static enum km_flow execute_upgrade(struct km_call *call)
{
    Kml__FeatureLevel body = KML__FEATURE_LEVEL__INIT;

    body.level = call->in->cluster_upgrade->level;
    return km_change_run(call, &body.base);
}

KM_DEFINE_OP(km_op_cluster_upgrade, km_effects_of_operation, .parse = parse_upgrade,
             .check = check_upgrade, .describe = describe_upgrade, .execute = execute_upgrade);
