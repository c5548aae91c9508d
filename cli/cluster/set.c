/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster set: changes the timers and the preferred leader zone of a running cluster. Main
 * thread.
 */
#include "cli/client/cluster.h"

#include "cli/cluster/status.h"
#include "common/util/duration.h"
#include "common/util/log.h"
#include "common/wire/timers.h"

#include <string.h>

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
               "after a server is lost, revoking a key or changing a PIN may take %s; raise "
               "timeout_ms in client.conf, or pass --timeout",
               km_duration_text(wait_ms - wait_ms % 1000, text));
}

enum cli_exit cli_cluster_set(void)
{
    const char *zone = NULL;
    unsigned election_ms = 0;
    unsigned lease_ms = 0;
    const struct km_option options[] = {
        {"election-timeout", KM_OPT_DURATION, &election_ms, "DURATION",
         .help = "how long the leader may be silent before an election starts, such as 1500ms",
         .min = KM_ELECTION_MIN_MS, .max = KM_ELECTION_MAX_MS},
        {"lease", KM_OPT_DURATION, &lease_ms, "DURATION",
         .help = "how long a server may use keys after losing the leader or the quorum, such as 5s",
         .min = KM_ELECTION_MIN_MS, .max = KM_LEASE_MAX_MS},
        {"leader-zone", KM_OPT_TEXT, &zone, "ZONE|none",
         .help = "the zone in which the leader should be"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Settings that are not given stay unchanged. They take effect on all servers without a "
        "restart. The defaults suit round trips of up to 300 ms.\n"
        "A revocation waits for up to one lease after a server was lost, because that server may "
        "still be using the key.",
        "--election-timeout 600ms --lease 2s",
    };

    cli_parse(&usage);
    if (election_ms == 0 && lease_ms == 0 && !zone)
        return KM_LOG_FAILURE(
            CLI_USAGE, "nothing to change; give --election-timeout, --lease or --leader-zone, "
                       "or run `keymoot cluster status` to see the settings");

    Kmw__ClusterSet set = KMW__CLUSTER_SET__INIT;
    set.election_ms = election_ms;
    set.lease_ms = lease_ms;
    set.sets_leader_zone = zone != NULL;
    if (zone && strcmp(zone, "none") != 0)
        set.leader_zone = (char *)zone;

    const Kmw__Reply *reply = cluster_call_or_exit(&set.base);
    if (reply->result_case == KMW__REPLY__RESULT_CLUSTER_SETTINGS) {
        cluster_print_settings(reply->cluster_settings);
        if (election_ms != 0 || lease_ms != 0)
            warn_about_lease(reply->cluster_settings);
    }

    return CLI_OK;
}
