/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster init: the data folder of a server is the server program's own affair, so this
 * becomes `keymootd
 * --init`, whose messages and exit code are this command's.
 */
#include "cli/cli.h"
#include "cli/daemon.h"

enum cli_exit cli_cluster_init(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    bool is_join = false;
    const struct cli_option options[] = {
        {"config", CLI_TEXT, &config, "FILE", .help = "the server's server.conf",
         .is_required = true},
        {"join", CLI_FLAG, &is_join, NULL,
         .help = "it will join a running cluster (`keymoot cluster add`), not found a new one"},
        {0},
    };
    const struct cli_usage usage = {options,
                                    "Run it once for each server, on its machine. The first "
                                    "servers, all named under [members] in server.conf, "
                                    "found the\n"
                                    "cluster together; every later one joins. The program is "
                                    "$KEYMOOTD, or keymootd beside this one or in PATH.",
                                    "--config /etc/keymoot/server.conf"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    char *arguments[] = {
        "keymootd", "--init", "--config", (char *)config, is_join ? "--join" : NULL, NULL};
    cli_become_daemon(arguments);
    return CLI_FAILED;
}
