/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster promote, demote and keep: who votes, and how many voters the cluster keeps by
 * itself.
 */
#include "cli/cluster.h"

#include "common/util/log.h"

#include <string.h>

static enum cluster_standing standing(const Kmw__ClusterStatusReply *status, const void *arg)
{
    const Kmw__ClusterAssign *wanted = arg;
    const Kmw__Server *s = cluster_find(status, wanted->id);

    return !s                                   ? CLUSTER_IMPOSSIBLE
           : strcmp(s->role, wanted->role) == 0 ? CLUSTER_DONE
                                                : CLUSTER_NOT_BEGUN;
}

static enum cli_exit assign(const struct cli_command *self, int argc, char **argv, const char *role,
                            const char *text)
{
    const char *config = NULL;
    unsigned id = 0;
    unsigned deadline_s = CLUSTER_SETTLE_S;
    const struct cli_option options[] = {
        CLUSTER_MEMBER_OPTION(&id),
        CLUSTER_SETTLE_OPTION(&deadline_s),
        CLUSTER_CONFIG_OPTION(&config),
        {0},
    };
    const struct cli_usage usage = {options, text, "--id 4"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    Kmw__ClusterAssign assign = KMW__CLUSTER_ASSIGN__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    assign.id = id;
    assign.role = (char *)role;
    request.op_case = KMW__REQUEST__OP_CLUSTER_ASSIGN;
    request.cluster_assign = &assign;

    struct km_client *client = NULL;
    if ((code = cluster_open(config, deadline_s < CLUSTER_STEP_S ? deadline_s : CLUSTER_STEP_S,
                             &client)) == CLI_OK &&
        (code = cluster_settle(client, config, &request, deadline_s, standing, &assign)) == CLI_OK)
        printf("server %u is a %s\n", id, role);
    km_client_free(client);
    return code;
}

enum cli_exit cli_cluster_promote(const struct cli_command *self, int argc, char **argv)
{
    return assign(self, argc, argv, "voter",
                  "An odd number of voters is best: half of them may be lost.");
}

enum cli_exit cli_cluster_demote(const struct cli_command *self, int argc, char **argv)
{
    return assign(
        self, argc, argv, "standby",
        "It goes on serving programs. A leader hands over first. An odd number of voters is best.");
}

enum cli_exit cli_cluster_auto_promote(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    unsigned voters = 0;
    unsigned patience_s = 300;
    unsigned deadline_s = 0;
    const struct cli_option options[] = {
        {"voters", CLI_NUMBER, &voters, "N",
         .help = "how many; 0: the cluster changes nothing by itself", .is_required = true,
         .min = 0, .max = 9},
        {"after", CLI_NUMBER, &patience_s, "SECONDS",
         .help = "how long a voter may be gone: 300 unless told", .min = 1, .max = 30 * 86400},
        CLUSTER_TIMEOUT_OPTION(&deadline_s),
        CLUSTER_CONFIG_OPTION(&config),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "A standby takes the place of a voter that has been gone for so long, in a zone "
        "without one if there is a choice.\nThe voter is a standby when it comes back.",
        "--voters 3 --after 600"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    Kmw__ClusterAutoPromote keep = KMW__CLUSTER_AUTO_PROMOTE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    keep.voters = voters;
    keep.after_s = voters > 0 ? patience_s : 0;
    request.op_case = KMW__REQUEST__OP_CLUSTER_AUTO_PROMOTE;
    request.cluster_auto_promote = &keep;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    if ((code = cluster_open(config, deadline_s, &client)) == CLI_OK &&
        (code = cluster_ask(client, &request, NULL, &reply)) == CLI_OK) {
        if (voters > 0)
            printf("automatic promotion is on: target of %u voters, replaced after being down for "
                   "%u s\n",
                   voters, patience_s);
        else
            printf("automatic promotion is off\n");
        kmw__reply__free_unpacked(reply, NULL);
    }

    km_client_free(client);
    return code;
}
