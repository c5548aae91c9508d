/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster set: changes the timers, the preferred leader zone and the automatic promotion of
 * a running cluster. Main thread.
 */
#include "cli/client/cluster.h"

#include "cli/cluster/status.h"
#include "common/util/duration.h"
#include "common/util/log.h"
#include "common/wire/timers.h"

#include <string.h>

#define NOT_GIVEN UINT_MAX
#define PROMOTE_AFTER_S 300

static void warn_about_lease(const Kmw__ClusterSettings *settings)
{
    unsigned recommended_ms = km_recommended_lease_ms(settings->election_ms);
    unsigned wait_ms = km_revocation_max_ms(settings->election_ms, settings->lease_ms);
    char text[KM_DURATION_TEXT_MAX];

    if (settings->lease_ms < recommended_ms)
        km_log(KM_LOG_WARN,
               "the lease may expire during an election, which interrupts key use; add --lease %s",
               km_duration_text(recommended_ms, text));
    if (wait_ms > KM_CLIENT_TIMEOUT_MS)
        km_log(KM_LOG_WARN,
               "after a server is lost, revoking a key or writing a secret may take %s; choose "
               "a shorter --lease if applications cannot wait that long",
               km_duration_text(wait_ms - wait_ms % 1000 /* whole seconds */, text));
}

static void change_settings(Kmw__ClusterSet *body)
{
    const Kmw__Reply *reply = cluster_call_or_exit(&body->base);

    if (reply->result_case != KMW__REPLY__RESULT_CLUSTER_SETTINGS)
        return;

    cluster_print_settings(reply->cluster_settings);
    if (body->election_ms != 0 || body->lease_ms != 0)
        warn_about_lease(reply->cluster_settings);
}

static void change_promotion(Kmw__ClusterAutoPromote *body)
{
    if (body->voters == 0)
        body->after_s = 0;
    else if (body->after_s == 0)
        body->after_s = PROMOTE_AFTER_S;

    km_result_set("auto_promote_voters=%u auto_promote_after_s=%u", body->voters, body->after_s);
    cluster_call_or_exit(&body->base);

    if (body->voters > 0)
        printf("automatic promotion is on: target of %u voters, each replaced if down for %u s\n",
               body->voters, body->after_s);
    else
        printf("automatic promotion is off\n");
}

static bool changes_settings(const Kmw__ClusterSet *set, const Kmw__ClusterSettings *now)
{
    return !now || (set->election_ms != 0 && set->election_ms != now->election_ms) ||
           (set->lease_ms != 0 && set->lease_ms != now->lease_ms) ||
           (set->sets_leader_zone && strcmp(set->leader_zone, now->leader_zone) != 0);
}

static bool changes_promotion(const Kmw__ClusterAutoPromote *promotion,
                              const Kmw__ClusterStatusReply *now)
{
    return promotion->voters != NOT_GIVEN && (promotion->voters != now->auto_promote_voters ||
                                              promotion->after_s != now->auto_promote_after_s);
}

enum cli_exit cli_cluster_set(void)
{
    Kmw__ClusterSet set = KMW__CLUSTER_SET__INIT;
    Kmw__ClusterAutoPromote promotion = KMW__CLUSTER_AUTO_PROMOTE__INIT;
    const char *zone = NULL;
    const struct km_option options[] = {
        {"election-timeout", KM_OPT_DURATION, &set.election_ms, "DURATION",
         .help = "how long the leader may be silent before an election starts, such as 1500ms",
         .min = KM_ELECTION_MIN_MS, .max = KM_ELECTION_MAX_MS},
        {"lease", KM_OPT_DURATION, &set.lease_ms, "DURATION",
         .help = "how long a server may use keys after losing the leader or the quorum, such as 5s",
         .min = KM_ELECTION_MIN_MS, .max = KM_LEASE_MAX_MS},
        {"leader-zone", KM_OPT_TEXT, &zone, "ZONE|none",
         .help = "the zone in which the leader should be"},
        {"auto-promote", KM_OPT_NUMBER, &promotion.voters, "VOTERS",
         .help = "keep this many voters by promoting standbys; 0 turns that off", .max = 9},
        {"promote-after", KM_OPT_NUMBER, &promotion.after_s, "SECONDS",
         .help = "with --auto-promote: how long a voter may be down (default: 300)", .min = 1,
         .max = 30 * 86400},
        {0},
    };
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *before = NULL;
    struct km_error error = {0};

    promotion.voters = NOT_GIVEN;
    cli_parse(options,
              "Settings that are not given stay unchanged. They take effect on all servers without "
              "a restart. The defaults suit round trips of up to 300 ms.\n"
              "A revocation waits for up to one lease after a server was lost, because that server "
              "may still be using the key.\n"
              "With --auto-promote, a voter that is down for too long trades roles with a standby, "
              "preferably one in a zone without a voter.",
              "--election-timeout 600ms --lease 2s");

    bool has_settings = set.election_ms != 0 || set.lease_ms != 0 || zone;
    if (promotion.after_s != 0 && promotion.voters == NOT_GIVEN)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--promote-after needs --auto-promote" KM_REMEDY "give both");
    if (!has_settings && promotion.voters == NOT_GIVEN)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "nothing to change" KM_REMEDY
                              "give --election-timeout, --lease, --leader-zone or --auto-promote, "
                              "or run `keymoot cluster status` to see the settings");

    set.sets_leader_zone = zone != NULL;
    if (zone && strcmp(zone, "none") != 0)
        set.leader_zone = (char *)zone;

    /* A status that the policy hides does not prevent the change, which then counts as one. */
    if (cluster_try_status(cluster_connect(), &before, &error) == CLI_UNREACHABLE)
        return cli_fail(CLI_UNREACHABLE, &error);

    if (has_settings)
        change_settings(&set);
    if (promotion.voters != NOT_GIVEN)
        change_promotion(&promotion);

    km_result_set("changed=%d", !before ||
                                    changes_settings(&set, before->cluster_status->settings) ||
                                    changes_promotion(&promotion, before->cluster_status));
    return CLI_OK;
}
