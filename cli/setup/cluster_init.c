/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster init: checks the options and executes `keymootd --init`, which creates the
 * data directory. Main thread.
 */
#include "cli/core/cli.h"
#include "cli/core/daemon.h"

enum cli_exit cli_cluster_init(void)
{
    const char *config = NULL;
    bool is_join = false;
    bool is_json = false;
    const struct km_option options[] = {
        {"server-config", KM_OPT_TEXT, &config, "FILE", .alias = "config",
         .help = "this server's server.conf", .is_required = true},
        {"join", KM_OPT_FLAG, &is_join, NULL,
         .help = "prepare to join a running cluster with `keymoot cluster add`"},
        KM_JSON_OPTION(&is_json), /* keymootd prints the result */
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command creates the data directory, which `keymoot cluster create` and `join` do "
        "themselves. Run it once on each server. The initial servers, all listed under [members] "
        "in server.conf, form a new cluster. Servers that are added later need --join.\n"
        "The command runs `keymootd --init`. It looks for the program in $KEYMOOTD, next to "
        "keymoot, and in PATH.",
        "--server-config /etc/keymoot/server.conf",
    };

    cli_parse(&usage);

    char *arguments[7] = {"keymootd", "--init", "--config", (char *)config};
    size_t n = 4;

    if (is_join)
        arguments[n++] = "--join";
    if (is_json)
        arguments[n] = "--json";
    cli_exec_daemon(arguments);
    return CLI_FAILED;
}
