/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token destroy: destroys a token with all its objects. The request names the id, the
 * instance and the version that were shown, so it destroys nothing else. Main thread.
 */
#include "cli/client/key.h"

#include <inttypes.h>

#define KEYS_SHOWN_MAX 50

static void print_contents(const char *label, const Kmw__TokenInfo *token)
{
    const struct key_selector secrets = {.wants_secrets = true};
    KM_CLEANUP(key_list_free) struct key_list list = {0};

    cli_exit_on_failure(
        key_find_in(cluster_connect(), token->id, &(struct key_selector){0}, &list));

    km_print(stdout, "Token '%s' in slot %" PRIu64 " has %" PRIu64 " object%s, of which %zu %s.\n",
             label, token->slot, token->objects, token->objects == 1 ? "" : "s", list.n,
             list.n == 1 ? "is a key" : "are keys");
    km_result_set("token=%s slot=%" PRIu64 " objects=%" PRIu64 " keys=%zu", label, token->slot,
                  token->objects, list.n);

    cli_exit_on_failure(key_find_in(cluster_connect(), token->id, &secrets, &list));

    if (list.n > 0)
        key_print(list.keys, list.n < KEYS_SHOWN_MAX ? list.n : KEYS_SHOWN_MAX,
                  false /* is_json */);
    if (list.n > KEYS_SHOWN_MAX)
        printf("... and %zu more; see `keymoot key list` and `secret list`\n",
               list.n - KEYS_SHOWN_MAX);

    km_print(
        stdout,
        "Deleting the token destroys all its objects and stops the applications that use it. Data "
        "that its keys have encrypted can no longer be decrypted.\n");
}

enum cli_exit cli_token_delete(void)
{
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &cli_options.token, "LABEL", .help = "token label",
         .is_required = true},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "This cannot be undone. The command requires an officer certificate, and returns once no "
        "server uses the token's keys. Keys that were suspended or revoked stay so in a later "
        "token with the same label.",
        "web --dry-run",
    };
    Kmw__TokenDelete body = KMW__TOKEN_DELETE__INIT;

    cli_parse(&usage);

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), cli_options.token);
    print_contents(cli_options.token, token);
    cluster_confirm_or_exit("Delete this token?");

    body.token = token->id;
    body.instance = token->instance;
    body.version = token->version;
    cluster_change_or_exit(NULL /* token */, &body.base);
    printf("Destroyed token '%s'.\n", cli_options.token);
    return CLI_OK;
}
