/* SPDX-License-Identifier: Apache-2.0
 *
 * The help texts of the commands that keymoot-admin implements: cluster init, backup
 * verify, recover and the HSM ceremonies. Their options are in common/config/offline.c. Main
 * thread.
 */
#include "cli/core/cli.h"
#include "cli/core/daemon.h"

#include "common/config/offline.h"
#include "common/util/array.h"

#include <assert.h>
#include <string.h>

static enum cli_exit run_in_admin(const char *text, const char *example)
{
    const struct cli_command *command = cli_invocation.command;

    /* Help and completion also work on a machine without the server's programs. Both exit. */
    if (cli_invocation.complete || cli_asks_for_help()) {
        struct km_offline_options unused;
        struct km_option options[KM_OPTIONS_MAX];

        km_offline_options_init(&unused, km_offline_find(command->group, command->name), options);
        cli_parse(options, text, example);
    }

    return cli_exec_admin();
}

enum cli_exit cli_cluster_init(void)
{
    return run_in_admin(
        "The command creates the data directory, which `keymoot cluster create` and `join` do "
        "themselves. Run it once on each server. The initial servers, all listed under [members] "
        "in server.conf, form a new cluster. Servers that are added later need --join.",
        "--server-config /etc/keymoot/server.conf");
}

enum cli_exit cli_backup_verify(void)
{
    return run_in_admin(
        "The command reads the shares from standard input, one per line, and tests every key as "
        "`keymoot restore` does. It contacts no server and writes no file. It fails if a key does "
        "not work or could not be checked.",
        "monday.kmb --server-config /etc/keymoot/spare.conf");
}

enum cli_exit cli_recover(void)
{
    return run_in_admin(
        "Use this when a majority of the voters is permanently lost. The command shows what this "
        "server has and what would be lost, asks for confirmation, and makes the server a cluster "
        "of one. That serves no client until you have run `keymoot cluster review`. Repeat it if "
        "it is interrupted.\n"
        "A log entry that cannot be applied is skipped only after the answer \"skip INDEX\" on "
        "standard input.",
        "--server-config /etc/keymoot/server.conf");
}

static const struct hsm_command {
    const char *name;
    const char *text;
    const char *example;
} hsm_commands[] = {
    {"check",
     "Tries each mode on the token, under the limits of keymootd.service, and ends with the "
     "recommended settings. It removes the objects that it has created, and changes no "
     "others. No cluster is needed: the file may consist of only an [hsm] section. The "
     "report has no secrets, so you can attach it to a bug report. This command never "
     "prompts; without --so-pin-file, it skips trusted keys.",
     "--server-config hsm.conf --out hsm-report.txt"},
    {"init",
     "A key set is a group of keys inside the HSM that wrap and authenticate the "
     "applications' keys. Run this once per cluster, on the first server whose server.conf "
     "has an [hsm] section.",
     "--server-config /etc/keymoot/server.conf"},
    {"join",
     "With --wait, it prints a fingerprint, and waits for `keymoot hsm sponsor --for` on a server "
     "whose HSM has the key sets. That needs a running cluster.\n"
     "Otherwise run it twice. Without GRANT, it writes a request file and prints its fingerprint. "
     "Pass the request to `keymoot hsm sponsor`. Then run this command again with the resulting "
     "grant.",
     "--wait"},
    {"sponsor",
     "The command asks for the fingerprint that `keymoot hsm join` or `keymoot cluster join "
     "--hsm-join` printed on the joining server, and refuses a request that does not match it.",
     "--for b"},
    {"discard",
     "Use this on an HSM on which `hsm init` or `hsm rotate` was run separately, or that "
     "has duplicate labels. Keys that the cluster uses are kept. The cluster must be "
     "running. Afterwards, run `keymoot hsm join`.",
     "--server-config /etc/keymoot/server.conf --dry-run"},
    {"status", "The server must be running.", "--server-config /etc/keymoot/server.conf"},
    {"rotate",
     "Copy the new key set to the other HSMs with `keymoot hsm join` and `sponsor`. This "
     "server then rewraps all keys while they stay in use; `keymoot hsm status` shows the "
     "progress. Repeating the command resumes an unfinished rotation.",
     "--server-config /etc/keymoot/server.conf"},
};

enum cli_exit cli_hsm(void)
{
    const struct hsm_command *row = hsm_commands;

    while (strcmp(row->name, cli_invocation.command->name) != 0) {
        row++;
        assert(row < hsm_commands + KM_COUNT(hsm_commands));
    }

    return run_in_admin(row->text, row->example);
}
