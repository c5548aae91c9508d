/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster promote, demote and auto-promote: the commands that decide which servers vote.
 * Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/try.h"

#include <inttypes.h>
#include <string.h>

static enum cluster_progress progress_of(const Kmw__ClusterStatusReply *status, const void *arg)
{
    const Kmw__ClusterAssign *wanted = arg;
    const Kmw__Server *server = cluster_find(status, wanted->id);

    if (!server)
        return CLUSTER_IMPOSSIBLE;
    return strcmp(server->role, wanted->role) == 0 ? CLUSTER_DONE : CLUSTER_NOT_BEGUN;
}

static enum cli_exit assign(const char *role, const char *text)
{
    struct cluster_selector selector = {0};
    unsigned timeout_s = CLUSTER_RECONFIGURE_S;
    const struct km_option options[] = {
        CLUSTER_MEMBER_OPTIONS(&selector),
        CLUSTER_RECONFIGURE_OPTION(&timeout_s),
        {0},
    };
    const struct cli_usage usage = {options, text, "d"};
    Kmw__ClusterAssign assign = KMW__CLUSTER_ASSIGN__INIT;
    Kmw__Request request = km_request_of(&assign.base);

    cli_parse(&usage);

    cluster_connect_for_reconfigure(timeout_s);
    const Kmw__Server *server = cluster_require_server(&selector, NULL);

    assign.id = server->id;
    assign.role = (char *)role;
    km_result_set("id=%" PRIu64 " name=%s role=%s", server->id, server->name, role);

    KM_TRY(cluster_reconfigure(&request, timeout_s, progress_of, &assign));
    printf("server %s (%" PRIu64 ") is a %s\n", server->name, server->id, role);
    return CLI_OK;
}

enum cli_exit cli_cluster_promote(void)
{
    return assign("voter", "Prefer an odd number of voters: the cluster needs a majority of them.");
}

enum cli_exit cli_cluster_demote(void)
{
    return assign("standby",
                  "A standby serves clients but does not vote. A leader transfers its leadership "
                  "first. Prefer an odd number of voters.");
}

enum cli_exit cli_cluster_auto_promote(void)
{
    unsigned voters = 0;
    unsigned after_s = 300;
    const struct km_option options[] = {
        {"voters", KM_OPT_NUMBER, &voters, "N",
         .help = "target number of voters; 0 turns automatic promotion off", .is_required = true,
         .min = 0, .max = 9},
        {"after", KM_OPT_NUMBER, &after_s, "SECONDS",
         .help = "how long a voter may be down before it is replaced (default: 300)", .min = 1,
         .max = 30 * 86400},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "When a voter has been down for too long, the leader promotes a standby in its place, "
        "preferably one in a zone without a voter. The failed voter becomes a standby.",
        "--voters 3 --after 600",
    };
    Kmw__ClusterAutoPromote keep = KMW__CLUSTER_AUTO_PROMOTE__INIT;

    cli_parse(&usage);
    keep.voters = voters;
    keep.after_s = voters > 0 ? after_s : 0;
    km_result_set("voters=%u after_s=%u", keep.voters, keep.after_s);

    cluster_call_or_exit(&keep.base);
    if (voters > 0)
        printf("automatic promotion is on: target of %u voters, each replaced if down for %u s\n",
               voters, after_s);
    else
        printf("automatic promotion is off\n");

    return CLI_OK;
}
