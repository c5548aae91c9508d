/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key list: prints the keys of a token and their states. Main thread.
 */
#include "cli/key.h"

enum cli_exit cli_key_list(const struct cli_command *self, int argc, char **argv)
{
    struct key_selector selector = {NULL};
    const char *config = NULL;
    unsigned timeout_s = 0;
    bool is_json = false;
    const struct km_option options[] = {
        KEY_SELECTOR_OPTIONS(&selector),
        CLUSTER_CONFIG_OPTION(&config),
        CLUSTER_TIMEOUT_OPTION(&timeout_s),
        CLI_JSON_OPTION(&is_json),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command requires an operator, officer or auditor certificate.",
        "--token web --config operator.conf",
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;

    struct km_client *client = NULL;
    struct key_list list = {0};
    uint8_t token[16];

    code = cluster_open(config, timeout_s, &client);
    if (code == CLI_OK)
        code = key_find(client, &selector, token, &list);
    if (code == CLI_OK)
        key_print(list.keys, list.n, is_json);

    key_list_free(&list);
    km_client_free(client);
    return code;
}
