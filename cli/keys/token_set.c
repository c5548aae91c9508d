/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token set: changes a token's consistency mode. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/log.h"
#include "common/wire/message.h"

#include <string.h>

static bool read_consistency(const char *text, bool *ret_is_strict)
{
    *ret_is_strict = strcmp(text, "strict") == 0;
    if (*ret_is_strict || strcmp(text, "lease") == 0)
        return true;

    km_log(KM_LOG_ERROR, "--consistency takes lease or strict, not '%s'", text);
    return false;
}

enum cli_exit cli_token_set(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    const char *label = NULL;
    const char *consistency = NULL;
    unsigned timeout_s = 0;
    const struct km_option options[] = {
        {"token", KM_OPT_TEXT, &label, "LABEL", .help = "token label", .is_required = true},
        {"consistency", KM_OPT_TEXT, &consistency, "MODE",
         .help = "lease: a server uses keys while its lease is valid; strict: a quorum confirms "
                 "each use",
         .is_required = true},
        CLUSTER_CONFIG_OPTION(&config),
        CLUSTER_TIMEOUT_OPTION(&timeout_s),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command requires an officer certificate. A strict token does not rely on "
        "clocks, but each use takes a round trip, and its keys are unusable during an election.",
        "--token web --consistency strict",
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;

    bool is_strict;
    if (!read_consistency(consistency, &is_strict))
        return CLI_USAGE;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    Kmw__TokenSet set = KMW__TOKEN_SET__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    uint8_t id[16];

    code = cluster_open(config, timeout_s, &client);
    if (code == CLI_OK)
        code = cluster_find_token(client, label, &reply, &token);
    if (code != CLI_OK)
        goto out;

    memcpy(id, token->id.data, sizeof(id));
    set.is_strict = is_strict;
    request.op_case = KMW__REQUEST__OP_TOKEN_SET;
    request.token_set = &set;
    request.token = km_bytes(id, sizeof(id));
    kmw__reply__free_unpacked(reply, NULL);
    reply = NULL;

    code = cluster_call_once(client, &request, &reply);
    if (code == CLI_OK)
        printf("token %s was updated\n", label);

out:
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
