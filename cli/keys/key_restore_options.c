/* SPDX-License-Identifier: Apache-2.0
 *
 * The options and the help text of `key restore`, which server/key_restore implements.
 */
#include "cli/keys/key_restore_options.h"

void key_restore_parse(struct key_restore_options *ret)
{
    const struct km_option options[] = {
        {"from", KM_OPT_TEXT, &ret->from, "FILE", .help = "backup file", .is_required = true},
        {"fingerprint", KM_OPT_TEXT, &ret->fingerprint, "HEX",
         .help = "the backup's fingerprint (default: show its signer and date)"},
        KEY_NAME_OPTIONS(&ret->selector),
        {"secret", KM_OPT_TEXT, &ret->secret, "NAME", .help = "select a secret"},
        {"all", KM_OPT_FLAG, &ret->takes_all, NULL, .help = "select every object of the token"},
        KEY_VERSION_OPTION(&ret->version, "only this version (default: all)"),
        {"new-label", KM_OPT_TEXT, &ret->new_label, "LABEL",
         .help = "restore the key under this label"},
        {"reseal", KM_OPT_TEXT, &ret->reseal, "FILE",
         .help = "the current master key; needed if the backup's is retired"},
        CLI_KEY_CONFIG_OPTION(&ret->server_config),
        {"master-key", KM_OPT_TEXT, &ret->master_key, "FILE",
         .help = "with --reseal: the backup's master key, unless it includes that"},
        {0},
    };

    *ret = (struct key_restore_options){.new_label = ""};
    cli_parse(options,
              "The command reads the custodians' shares from standard input, one per line, and "
              "adds the selected objects that the token lacks. A suspended or revoked key stays "
              "so. If the token was deleted, first create one with the same label.\n"
              "It requires an officer, the action resume, and any approval for that. Repeat it if "
              "it is interrupted.",
              "card-2019 --from monday.kmb --token pay");
}

enum cli_exit cli_key_restore(void)
{
    key_restore_parse(&(struct key_restore_options){0});
    return CLI_OK;
}
