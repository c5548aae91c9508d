/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot secret list: prints the names of a token's secrets. Main thread.
 */
#include "cli/keys/secret_command.h"

#include "cli/client/context.h"
#include "cli/client/key.h"
#include "cli/keys/key_list.h"
#include "common/util/try.h"

#include <string.h>

static const struct cli_column columns[] = {
    {"NAME", "name"}, {"VERSION", "version"}, {"UPDATED", "updated"}, {"STATUS", "status"}, {0},
};

static const char *status_of(const struct secret_entry *entry)
{
    if (entry->version == 0)
        return "destroyed";
    if (entry->is_deleted)
        return "deleted";
    return entry->is_overdue ? "overdue" : "ok";
}

static void status_cell(struct cli_table *table, const struct secret_entry *entry)
{
    char text[KEY_ERASURE_TEXT_SIZE];
    const char *erasure = key_erasure_text(entry->erase_ms, text);

    if (entry->is_destroyed)
        cli_table_cell(table, "%s", erasure);
    else if (entry->state >= KMW__KEY_STATE__KEY_SUSPENDED &&
             entry->state <= KMW__KEY_STATE__KEY_COMPROMISED)
        cli_table_cell(table, "%s%s", key_state_name(entry->state),
                       entry->may_process ? ", may process" : "");
    else if (entry->erase_ms != 0)
        cli_table_cell(table, "%s; a version: %s", status_of(entry), erasure);
    else
        cli_table_cell(table, "%s", status_of(entry));
}

static enum cli_exit print_list(struct login *login, const char *prefix, bool is_json)
{
    struct km_error error = {0};
    KM_CLEANUP(secret_list_fini) struct secret_list list = {0};

    enum km_err err = secret_list(login, prefix, &list, &error);
    if (err)
        return secret_log_failure(NULL, err, &error);

    struct cli_table *table = cli_table_new("secrets", columns, is_json);

    for (size_t i = 0; i < list.n; i++) {
        cli_table_cell(table, "%s", list.entries[i].name);
        if (list.entries[i].version > 0)
            cli_table_number(table, list.entries[i].version);
        else
            cli_table_cell(table, "%s", "");
        cli_table_time(table, list.entries[i].created_ms);
        status_cell(table, &list.entries[i]);
    }

    if (list.n > 0 || is_json)
        cli_table_print(table);
    else
        puts("no secrets");

    cli_table_free(table);
    return CLI_OK;
}

enum cli_exit cli_secret_list(void)
{
    const char *prefix = NULL;
    bool is_long = false;
    bool is_json_lines = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &prefix, "PREFIX", .help = "list only names that begin with this"},
        {"token", KM_OPT_TEXT, &cli_options.token, "LABEL",
         .help = "token label (default: $KEYMOOT_TOKEN, the context's, or the only one)"},
        {"long", KM_OPT_FLAG, &is_long, NULL, .help = "show classes, states and ids"},
        KEY_LIST_JSON_LINES_OPTION(&is_json_lines),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "With --long or --json-lines, the columns are those of `keymoot key list`, and the list "
        "covers all visible tokens unless there is a --token or a client's default token.",
        "db/ --token web",
    };

    cli_parse(&usage);
    if (is_long || is_json_lines)
        return key_list_print_secrets(prefix, is_json_lines);

    context_require_token();
    return print_list(login_connect(), prefix ? prefix : "", cli_options.is_json);
}
