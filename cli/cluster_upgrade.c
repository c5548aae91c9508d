/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster upgrade: the end of a rolling upgrade. Until then every server can go back to the
 * release before.
 */
#include "cli/cluster.h"

#include "common/util/log.h"

enum cli_exit cli_cluster_upgrade(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    unsigned deadline_s = 0;
    struct km_confirm_options confirm = {0};
    const struct cli_option options[] = {
        CLI_CONFIRM_OPTIONS(&confirm),
        CLUSTER_TIMEOUT_OPTION(&deadline_s),
        CLUSTER_CONFIG_OPTION(&config),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Until then every server can go back to the release before; afterwards none can. "
        "It needs an operator's certificate.",
        "--config operator.conf"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    Kmw__Reply *done = NULL;

    if ((code = cluster_open(config, deadline_s, &client)) != CLI_OK)
        goto out;
    if ((code = cluster_ask_status(client, config, &reply)) != CLI_OK)
        goto out;

    const Kmw__ClusterStatusReply *status = reply->cluster_status;
    unsigned level = cluster_common_level(status);
    for (size_t i = 0; i < status->n_servers; i++)
        if (status->servers[i]->feature_level <= status->feature_level)
            printf("server %s knows %s\n", status->servers[i]->name,
                   status->servers[i]->feature_level == 0 ? "an unknown level: it was not heard of"
                                                          : "no higher level");
    if (level <= status->feature_level) {
        printf("the cluster stays at feature level %u\n", status->feature_level);
        goto out;
    }

    printf("This raises the feature level of cluster %s from %u to %u. No server can return to the "
           "previous release "
           "afterwards.\n",
           status->cluster, status->feature_level, level);
    if ((code = cli_confirm(&confirm, "Raise the feature level?")) != CLI_GO)
        goto out;

    Kmw__ClusterUpgrade upgrade = KMW__CLUSTER_UPGRADE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    upgrade.level = level;
    request.op_case = KMW__REQUEST__OP_CLUSTER_UPGRADE;
    request.cluster_upgrade = &upgrade;
    if ((code = cluster_ask(client, &request, NULL, &done)) == CLI_OK)
        printf("the cluster is at feature level %u\n", level);

out:
    if (done)
        kmw__reply__free_unpacked(done, NULL);
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);

    km_client_free(client);
    return code;
}
