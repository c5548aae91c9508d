/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key list: the keys of a token and their states.
 */
#include "cli/key.h"

enum cli_exit cli_key_list(const struct cli_command *self, int argc, char **argv)
{
    struct key_choice choice = {NULL};
    const char *config = NULL;
    unsigned deadline_s = 0;
    bool is_json = false;
    const struct cli_option options[] = {
        KEY_CHOICE_OPTIONS(&choice),
        CLUSTER_CONFIG_OPTION(&config),
        CLUSTER_TIMEOUT_OPTION(&deadline_s),
        CLI_JSON_OPTION(&is_json),
        {0},
    };
    const struct cli_usage usage = {options, "It needs an operator's or an officer's certificate.",
                                    "--token web --config operator.conf"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    struct km_client *client = NULL;
    struct key_list list = {0};
    uint8_t token[16];

    if ((code = cluster_open(config, deadline_s, &client)) != CLI_OK)
        return code;
    if ((code = key_find(client, &choice, token, &list)) == CLI_OK)
        key_print(list.keys, list.n, is_json);

    key_list_free(&list);
    km_client_free(client);
    return code;
}
