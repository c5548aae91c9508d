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

enum cli_exit cli_token_set(void)
{
    const char *consistency = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &cli_options.token, "LABEL", .alias = "token", .help = "token label",
         .is_required = true},
        {"consistency", KM_OPT_TEXT, &consistency, "MODE",
         .help = "lease: a server uses keys while its lease is valid; strict: a quorum confirms "
                 "each use",
         .is_required = true},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command requires an officer certificate. A strict token does not rely on "
        "clocks, but each use takes a round trip, and its keys are unusable during an election.",
        "web --consistency strict",
    };

    cli_parse(&usage);

    bool is_strict;
    if (!read_consistency(consistency, &is_strict))
        return CLI_USAGE;

    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    Kmw__TokenSet set = KMW__TOKEN_SET__INIT;
    Kmw__Request request = cluster_request(&set.base);

    struct km_client *client = cluster_connect();
    enum cli_exit code = cluster_find_token(client, cli_options.token, &reply, &token);
    if (code != CLI_OK)
        return code;

    set.is_strict = is_strict;
    request.token = token->id;
    km_result_set("token=%s consistency=%s", cli_options.token, consistency);

    code = cluster_call_once(client, &request, NULL);
    if (code == CLI_OK)
        printf("token %s was updated\n", cli_options.token);

    return code;
}
