/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token delete: destroys a token with all its objects. The request names the id, the
 * instance and the version that were shown, so it destroys nothing else. Main thread.
 */
#include "cli/client/key.h"

#include <inttypes.h>

#define KEYS_SHOWN_MAX 50

struct options {
    const char *label;
    const char *config;
    unsigned timeout_s;
    struct km_confirm_options confirm;
};

static enum cli_exit show(struct km_client *client, const char *label, const Kmw__TokenInfo *token)
{
    struct key_list list = {0};
    uint8_t id[16];

    enum cli_exit code = key_find(client, &(struct key_selector){.token = label}, id, &list);
    if (code != CLI_OK)
        return code;

    printf("Token '%s' in slot %" PRIu64 " has %" PRIu64 " object%s, of which %zu %s.\n", label,
           token->slot, token->objects, token->objects == 1 ? "" : "s", list.n,
           list.n == 1 ? "is a key" : "are keys");

    code =
        key_find(client, &(struct key_selector){.token = label, .wants_secrets = true}, id, &list);
    if (code != CLI_OK) {
        key_list_free(&list);
        return code;
    }

    if (list.n > 0)
        key_print(list.keys, list.n < KEYS_SHOWN_MAX ? list.n : KEYS_SHOWN_MAX,
                  false /* is_json */);
    if (list.n > KEYS_SHOWN_MAX)
        printf("... and %zu more; see `keymoot key list` and `secret list`\n",
               list.n - KEYS_SHOWN_MAX);

    puts(
        "Deleting the token destroys all its objects and stops the applications that use it. Data\n"
        "that its keys have encrypted can no longer be decrypted.");
    key_list_free(&list);
    return CLI_OK;
}

static enum cli_exit delete_token(struct km_client *client, const struct options *opt,
                                  const Kmw__TokenInfo *token)
{
    Kmw__TokenDelete body = KMW__TOKEN_DELETE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;

    enum cli_exit code = show(client, opt->label, token);
    if (code != CLI_OK)
        return code;

    code = cli_confirm(&opt->confirm, "Delete this token?");
    if (code != CLI_PROCEED)
        return code;

    body.token = token->id;
    body.instance = token->instance;
    body.version = token->version;
    request.op_case = KMW__REQUEST__OP_TOKEN_DELETE;
    request.token_delete = &body;

    code = cluster_call_once(client, &request, &reply);
    if (code == CLI_OK)
        printf("Deleted token '%s'.\n", opt->label);

    kmw__reply__free_unpacked(reply, NULL);
    return code;
}

enum cli_exit cli_token_delete(const struct cli_command *self, int argc, char **argv)
{
    struct options opt = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.label, "LABEL", .help = "token label", .is_required = true},
        CLI_CONFIRM_OPTIONS(&opt.confirm),
        CLUSTER_CONFIG_OPTION(&opt.config),
        CLUSTER_TIMEOUT_OPTION(&opt.timeout_s),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "This cannot be undone. The command requires an officer certificate, and returns once no "
        "server uses the token's keys. Keys that were suspended or revoked stay so in a later "
        "token with the same label.",
        "web --dry-run",
    };
    struct cluster_token token;

    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_PROCEED)
        return code;

    code = cluster_open_token(opt.config, opt.timeout_s, opt.label, &token);
    if (code == CLI_OK)
        code = delete_token(token.client, &opt, token.info);

    cluster_close_token(&token);
    return code;
}
