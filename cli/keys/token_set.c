/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token set: changes a token's consistency mode. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/log.h"

#include <string.h>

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

    Kmw__TokenSet set = KMW__TOKEN_SET__INIT;
    set.is_strict = strcmp(consistency, "strict") == 0;
    if (!set.is_strict && strcmp(consistency, "lease") != 0)
        return KM_LOG_FAILURE(CLI_USAGE, "--consistency takes lease or strict, not '%s'",
                              consistency);

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), cli_options.token);
    km_result_set("token=%s consistency=%s changed=%d", cli_options.token, consistency,
                  token->is_strict != set.is_strict);

    /* Ask for no approval if nothing changes. The servers tell other roles why they may not. */
    if (token->is_strict != set.is_strict || !cluster_has_role(cluster_connect(), KM_ROLE_OFFICER))
        cluster_change_or_exit(token, &set.base);
    printf("token %s has the consistency mode %s\n", cli_options.token, consistency);

    return CLI_OK;
}
