/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster upgrade: finishes a rolling upgrade by raising the cluster's feature level to
 * the highest one that all servers support. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/log.h"

enum cli_exit cli_cluster_upgrade(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    unsigned timeout_s = 0;
    struct km_confirm_options confirm = {0};
    const struct km_option options[] = {
        CLI_CONFIRM_OPTIONS(&confirm),
        CLUSTER_TIMEOUT_OPTION(&timeout_s),
        CLUSTER_CONFIG_OPTION(&config),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Raises the feature level, which enables the data formats of the new release. All servers "
        "must run that release, and none can be downgraded afterwards. The command requires an "
        "operator certificate.",
        "--config operator.conf",
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    Kmw__Reply *done = NULL;

    code = cluster_open(config, timeout_s, &client);
    if (code == CLI_OK)
        code = cluster_fetch_status(client, config, &reply);
    if (code != CLI_OK)
        goto out;

    const Kmw__ClusterStatusReply *status = reply->cluster_status;
    unsigned level = cluster_common_level(status);

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];

        if (server->feature_level == 0)
            printf("server %s has not reported its feature level\n", server->name);
        else if (server->feature_level <= status->feature_level)
            printf("server %s supports no higher level\n", server->name);
    }
    if (level <= status->feature_level) {
        printf("the cluster stays at feature level %u\n", status->feature_level);
        goto out;
    }

    printf("This raises the feature level of cluster %s from %u to %u.\n"
           "No server can return to the previous release afterwards.\n",
           status->cluster, status->feature_level, level);
    code = cli_confirm(&confirm, "Raise the feature level?");
    if (code != CLI_PROCEED)
        goto out;

    Kmw__ClusterUpgrade upgrade = KMW__CLUSTER_UPGRADE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    upgrade.level = level;
    request.op_case = KMW__REQUEST__OP_CLUSTER_UPGRADE;
    request.cluster_upgrade = &upgrade;

    code = cluster_call(client, &request, &done);
    if (code == CLI_OK)
        printf("the cluster is at feature level %u\n", level);

out:
    kmw__reply__free_unpacked(done, NULL);
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
