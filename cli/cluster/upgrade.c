/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster upgrade: finishes a rolling upgrade by raising the cluster's feature level to
 * the highest one that all servers support. Main thread.
 */
#include "cli/client/cluster.h"

#include <sys/param.h>

enum cli_exit cli_cluster_upgrade(void)
{
    cli_parse(NULL /* options */,
              "Raises the feature level, which enables the data formats of the new release. All "
              "servers must run that release, and none can be downgraded afterwards. The command "
              "requires an operator certificate.",
              "--context prod-operator");
    const Kmw__ClusterStatusReply *status = cluster_require_status();
    unsigned level = cluster_common_level(status);

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];

        if (server->feature_level == 0)
            printf("server %s has not reported its feature level\n", server->name);
        else if (server->feature_level <= status->feature_level)
            printf("server %s supports no higher level\n", server->name);
    }
    km_result_set("previous_level=%u feature_level=%u changed=%d", status->feature_level,
                  MAX(level, status->feature_level), level > status->feature_level);
    if (level <= status->feature_level) {
        printf("the cluster stays at feature level %u\n", status->feature_level);
        return CLI_OK;
    }

    printf("This raises the feature level of cluster %s from %u to %u.\n"
           "No server can return to the previous release afterwards.\n",
           status->cluster, status->feature_level, level);
    cluster_confirm_or_exit("Raise the feature level?");

    Kmw__ClusterUpgrade upgrade = KMW__CLUSTER_UPGRADE__INIT;
    upgrade.level = level;

    cluster_call_or_exit(&upgrade.base);
    printf("the cluster is at feature level %u\n", level);

    return CLI_OK;
}
