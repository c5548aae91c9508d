/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token unlock: clears failed PIN attempts. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/log.h"

#include <string.h>

/* `identity` is empty for all identities. */
static bool has_failures(const Kmw__TokenInfo *token, const char *identity)
{
    for (size_t i = 0; i < token->n_pin_failures; i++)
        if (identity[0] == '\0' || strcmp(token->pin_failures[i]->identity, identity) == 0)
            return true;
    return false;
}

enum cli_exit cli_token_unlock(void)
{
    const char *label = NULL;
    const char *identity = NULL;
    bool is_for_all = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &label, "LABEL", .help = "token label", .is_required = true},
        {"identity", KM_OPT_TEXT, &identity, "ROLE/NAME",
         .help = "the application to unlock, as client/NAME", .alternatives = "all"},
        {"all", KM_OPT_FLAG, &is_for_all, NULL, .help = "unlock all identities"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command requires an officer certificate. It applies to the user PIN and the SO PIN. "
        "The PINs do not change, so running applications stay logged in. `keymoot token list` "
        "shows who is locked out.",
        "web --identity client/web-1",
    };

    cli_parse(&usage);

    if (is_for_all && identity)
        return KM_LOG_FAILURE(CLI_USAGE, "give either --identity or --all");

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), label);
    Kmw__TokenUnlock body = KMW__TOKEN_UNLOCK__INIT;

    body.identity = (char *)(is_for_all ? "" : identity);
    cluster_change_or_exit(token, &body.base);

    bool is_change = has_failures(token, body.identity);
    km_result_set("token=%s identity=%s changed=%d", label, body.identity, is_change);
    if (is_change)
        printf("Cleared the failed attempts of %s on token '%s'.\n",
               body.identity[0] != '\0' ? identity : "all identities", label);
    else
        printf("Token '%s' had no such failed attempts; see `keymoot token list`.\n", label);
    return CLI_OK;
}
