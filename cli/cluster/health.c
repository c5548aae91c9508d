/* SPDX-License-Identifier: Apache-2.0
 *
 * Judges the cluster from the leader's view and from what each server says about itself.
 */
#include "cli/cluster/health.h"

#include "common/wire/timers.h"

#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

#define ELECTION_ROUND_TRIPS 5 /* in the recommended election timeout */
#define ELECTION_STEP_MS 300   /* for its multiples, the recommended lease is whole seconds */

/* --- servers --- */

const Kmw__ClusterStatusReply *cluster_own_status(const struct cluster_report *report, size_t i)
{
    return report->replies[i] ? report->replies[i]->cluster_status : NULL;
}

static const char *absence_reason(const Kmw__Server *server)
{
    return server->problem[0] != '\0' ? server->problem : "no contact";
}

const char *cluster_problem_of(const struct cluster_report *report, size_t i)
{
    const Kmw__Server *server = report->status->servers[i];
    const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);

    if (!server->is_up)
        return absence_reason(server);
    return own ? own->problem : "no answer at its client address";
}

bool cluster_admits_any_key(const Kmw__Server *server)
{
    return !server->is_bound && server->first_key.len == 0;
}

/* A server that answers reports itself why it does not serve. */
static void check_server(const struct cluster_report *report, size_t i,
                         const struct km_findings *findings)
{
    const Kmw__Server *server = report->status->servers[i];

    if (!server->is_up)
        km_health_report(findings, KM_HEALTH_SERVER_DOWN, "server %s in zone %s is down: %s",
                         server->name, server->zone, cluster_problem_of(report, i));
    else if (!cluster_own_status(report, i))
        km_health_report_not_serving(findings, server->name, cluster_problem_of(report, i));

    if (!server->is_up && cluster_admits_any_key(server)) /* one that is up is about to be bound */
        km_health_report(findings, KM_HEALTH_NEVER_CONNECTED,
                         "server %s has never connected, so any certificate with its name can "
                         "take its place",
                         server->name);
}

/* Reports the links from server `from` that are down although both of their servers answer. */
static void check_links(const struct cluster_report *report, size_t from,
                        const struct km_findings *findings)
{
    const Kmw__ClusterStatusReply *status = report->status;
    const Kmw__ClusterStatusReply *own = cluster_own_status(report, from);
    const char *name = status->servers[from]->name;
    char remedy[KM_ERROR_CAUSE_MAX];

    for (size_t to = 0; own && to < status->n_servers; to++) {
        const Kmw__Server *peer = cluster_find(own, status->servers[to]->id);

        if (!peer || peer->is_up || !cluster_own_status(report, to))
            continue;

        snprintf(remedy, sizeof(remedy),
                 "allow TCP from server %s to %s, and read the logs of both", name,
                 peer->peer_address);
        km_health_report_with(findings, KM_HEALTH_LINK, remedy,
                              "server %s has no contact with server %s%s%s", name, peer->name,
                              peer->problem[0] ? ": " : "", peer->problem);
    }
}

static void check_removal(const Kmw__Server *removed, const struct km_findings *findings)
{
    char remedy[KM_ERROR_CAUSE_MAX];

    if (removed->tls_keys.len == 0 || removed->has_notice)
        return;

    snprintf(remedy, sizeof(remedy), "repeat `keymoot cluster remove --id %" PRIu64 "`",
             removed->id);
    km_health_report_with(findings, KM_HEALTH_REMOVAL, remedy,
                          "applications still accept the removed server %s", removed->name);
}

/* --- the quorum and the zones --- */

/* What works outside one zone. */
struct survivors {
    size_t n_voters; /* of the whole cluster, up or not */
    size_t n_voters_up;
    struct km_hsm_count hsms;
    unsigned min_hsms; /* the highest of the whole cluster; 0 without HSMs */
};

/* `zone` may be NULL, for the cluster as it is. */
static struct survivors count_survivors(const struct cluster_report *report, const char *zone)
{
    struct survivors survivors = {0};

    for (size_t i = 0; i < report->status->n_servers; i++) {
        const Kmw__Server *server = report->status->servers[i];
        const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);
        const Kmw__HsmStatus *hsm = own ? own->hsm : NULL;
        bool is_voter = strcmp(server->role, "voter") == 0;
        bool survives = server->is_up && (!zone || strcmp(server->zone, zone) != 0);

        survivors.n_voters += is_voter;
        survivors.n_voters_up += is_voter && survives;
        if (survives && cluster_is_hsm_working(hsm))
            km_hsm_count_add_server(&survivors.hsms, server->name, hsm);

        /* A server without a working HSM creates no key, so its own setting has no effect. */
        if (hsm)
            survivors.min_hsms =
                MAX(survivors.min_hsms, cluster_is_hsm_working(hsm) ? km_hsms_needed(hsm) : 1);
    }

    return survivors;
}

static size_t quorum_of(const struct survivors *survivors)
{
    return survivors->n_voters / 2 + 1;
}

static void check_zone(const struct cluster_report *report, const char *zone, bool are_voters_down,
                       const struct km_findings *findings)
{
    struct survivors left = count_survivors(report, zone);

    if (left.n_voters_up < quorum_of(&left))
        km_health_report_with(findings, KM_HEALTH_ZONE_LOSS,
                              are_voters_down
                                  ? "start the voters that are down; replace a lost one with "
                                    "`keymoot cluster remove`, `invite` and `join`"
                                  : "spread the voters evenly over three or more zones, with "
                                    "`keymoot cluster invite`, `promote` and `demote`",
                              "without zone %s there is no quorum: %zu of %zu voters would be up",
                              zone, left.n_voters_up, left.n_voters);

    if (left.min_hsms > 0 && left.hsms.n == 0)
        km_health_report_with(findings, KM_HEALTH_ZONE_LOSS,
                              "repair an HSM in another zone, or add one with `keymoot hsm join`",
                              "without zone %s no HSM works, so keys in HSMs could not be used",
                              zone);
    else if (left.hsms.n < left.min_hsms)
        km_health_report_with(
            findings, KM_HEALTH_ZONE_LOSS,
            "repair or add an HSM in another zone, or " KM_MIN_HSMS_ADVICE,
            "without zone %s no key could be created in an HSM: min_hsms is %u, and "
            "remaining HSMs: %u",
            zone, left.min_hsms, left.hsms.n);
}

bool cluster_is_first_in_zone(const Kmw__ClusterStatusReply *status, size_t i)
{
    for (size_t earlier = 0; earlier < i; earlier++)
        if (strcmp(status->servers[earlier]->zone, status->servers[i]->zone) == 0)
            return false;
    return true;
}

static void check_quorum(const struct cluster_report *report, const struct km_findings *findings)
{
    const Kmw__ClusterStatusReply *status = report->status;
    struct survivors now = count_survivors(report, NULL);

    if (now.n_voters == 0) {
        km_health_report(findings, KM_HEALTH_LEADER,
                         "the voters are unknown, because no server that answers has a lease");
        return;
    }

    if (now.n_voters_up < quorum_of(&now)) {
        km_health_report(findings, KM_HEALTH_QUORUM,
                         "the quorum is lost: %zu of %zu voters are up, so changes fail, and keys "
                         "work only until the lease expires",
                         now.n_voters_up, now.n_voters);
        return;
    }

    if (status->leader == 0 || !status->lease_valid)
        km_health_report(findings, KM_HEALTH_LEADER,
                         "no server has confirmed a leader, so this report may be out of date");

    for (size_t i = 0; i < status->n_servers; i++)
        if (cluster_is_first_in_zone(status, i))
            check_zone(report, status->servers[i]->zone, now.n_voters_up < now.n_voters, findings);
}

/* --- HSMs --- */

void cluster_hsms_add(struct cluster_hsms *working, const char *server, const Kmw__HsmStatus *hsm)
{
    if (!hsm || !cluster_is_hsm_working(hsm))
        return;

    km_hsm_count_add_server(&working->hsms, server, hsm);
    working->n_servers++;
    working->min_hsms = MAX(working->min_hsms, hsm->min_hsms);
    working->n_needed = MAX(working->n_needed, km_hsms_needed(hsm));
    working->replicates |= hsm->replicates;
}

const char *cluster_hsms_remark(const struct cluster_hsms *working)
{
    return working->hsms.n < working->n_servers ? " (servers that share a partition count once)"
                                                : "";
}

void cluster_check_hsms(const struct cluster_hsms *working, const struct km_findings *findings)
{
    unsigned n = working->hsms.n;
    const char *remedy = n < working->n_servers ? KM_SHARING_REMEDY : NULL;

    if (n < working->n_needed)
        km_health_report_with(
            findings, KM_HEALTH_TOO_FEW_HSMS, remedy,
            "no key can be created in an HSM: min_hsms is %u, and working HSMs: %u%s",
            working->min_hsms, n, cluster_hsms_remark(working));
    else if (n < working->min_hsms && !working->replicates)
        km_health_report_with(
            findings, KM_HEALTH_FEWER_HSMS, remedy,
            "new keys are in fewer HSMs than min_hsms, which is %u: the cluster has %u%s",
            working->min_hsms, n, cluster_hsms_remark(working));
}

/* --- round trips --- */

double cluster_round_trip_ms(const struct cluster_report *report, size_t from, size_t to)
{
    const Kmw__ClusterStatusReply *own = cluster_own_status(report, from);
    const Kmw__Server *peer = own ? cluster_find(own, report->status->servers[to]->id) : NULL;

    return peer ? peer->round_trip_us / 1000.0 : 0;
}

unsigned cluster_longest_round_trip_ms(const struct cluster_report *report)
{
    const Kmw__ClusterStatusReply *status = report->status;
    unsigned longest_ms = 0;

    for (size_t from = 0; from < status->n_servers; from++)
        for (size_t to = 0; to < status->n_servers; to++)
            longest_ms = MAX(longest_ms, (unsigned)cluster_round_trip_ms(report, from, to));

    return longest_ms;
}

bool cluster_timers_are_too_short(const struct cluster_report *report, struct km_error *remedy)
{
    const Kmw__ClusterSettings *settings = report->status->settings;
    unsigned longest_ms = cluster_longest_round_trip_ms(report);

    if (!settings || longest_ms * km_health_rules[KM_HEALTH_TIMERS].limit <= settings->election_ms)
        return false;

    unsigned election_ms =
        MIN(roundup(longest_ms * ELECTION_ROUND_TRIPS, ELECTION_STEP_MS), KM_ELECTION_MAX_MS);
    unsigned lease_ms = MAX(km_recommended_lease_ms(election_ms), settings->lease_ms);

    km_error_set(remedy, "keymoot cluster set --election-timeout %ums --lease %ums", election_ms,
                 lease_ms);
    return true;
}

static void check_timers(const struct cluster_report *report, const struct km_findings *findings)
{
    struct km_error command = {0};
    char remedy[2 * KM_ERROR_CAUSE_MAX];

    if (!cluster_timers_are_too_short(report, &command))
        return;

    snprintf(remedy, sizeof(remedy), "run `%s`", KM_ERROR_TEXT(&command));
    km_health_report_with(findings, KM_HEALTH_TIMERS, remedy,
                          "the round trips are too long for the election timeout of %u ms, so "
                          "elections may fail: the longest takes %u ms",
                          report->status->settings->election_ms,
                          cluster_longest_round_trip_ms(report));
}

/* --- all rules --- */

void cluster_observe(const struct cluster_report *report, const struct km_findings *findings)
{
    const Kmw__ClusterStatusReply *status = report->status;
    struct cluster_hsms working = {0};

    check_quorum(report, findings);
    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);

        check_server(report, i, findings);
        check_links(report, i, findings);
        cluster_hsms_add(&working, status->servers[i]->name, own ? own->hsm : NULL);
    }

    for (size_t i = 0; i < status->n_removed; i++)
        check_removal(status->removed[i], findings);

    cluster_check_hsms(&working, findings);
    check_timers(report, findings);
    if (status->lease_valid && cluster_common_level(status) > status->feature_level)
        km_health_report(findings, KM_HEALTH_UPGRADE,
                         "all servers support feature level %u, but %u is in use",
                         cluster_common_level(status), status->feature_level);
}
