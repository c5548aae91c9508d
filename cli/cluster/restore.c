/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot restore, backup verify and recover. These commands need the server's storage and back
 * ends, so this file checks the options and passes them on to keymootd (server/recovery/). Main
 * thread.
 */
#include "cli/core/cli.h"
#include "cli/core/daemon.h"

#include "common/util/log.h"

#include <stdlib.h>
#include <string.h>

struct backup_source {
    const char *from;
    const char *ca;
    const char *fingerprint;
};

/* clang-format off */
#define BACKUP_SOURCE_OPTIONS(source) \
    {"from", KM_OPT_TEXT, &(source)->from, "FILE", .help = "backup file", .is_required = true}, \
    {"ca", KM_OPT_TEXT, &(source)->ca, "FILE", \
     .help = "CA certificate of the backup's signer (default: ca in server.conf)"}, \
    {"fingerprint", KM_OPT_TEXT, &(source)->fingerprint, "HEX", \
     .help = "trust the backup with this fingerprint, regardless of its signer"}
/* clang-format on */

static enum cli_exit run_in_daemon(const struct cli_usage *usage, char *mode)
{
    int argc = cli_invocation.argc;
    char **argv = cli_invocation.argv;

    cli_parse(usage);

    char **arguments = calloc((size_t)argc + 2, sizeof(*arguments));
    if (!arguments)
        return KM_LOG_FAILURE(CLI_FAILED, "out of memory");

    arguments[0] = "keymootd";
    arguments[1] = mode;
    memcpy(arguments + 2, argv + 1, (size_t)(argc - 1) * sizeof(*argv));
    cli_exec_daemon(arguments);

    free(arguments);
    return CLI_FAILED;
}

enum cli_exit cli_restore(void)
{
    struct backup_source source = {0};
    const char *config = NULL;
    const char *master_key = NULL;
    const char *protection = NULL;
    bool alone = false;
    bool ignore_running = false;
    bool allow_unusable_keys = false;
    const struct km_option options[] = {
        BACKUP_SOURCE_OPTIONS(&source),
        CLI_SERVER_CONFIG_OPTION(&config),
        {"master-key", KM_OPT_TEXT, &master_key, "FILE",
         .help = "master key file; written from the backup if it does not exist"},
        CLI_PROTECTION_OPTION(&protection),
        {"alone", KM_OPT_FLAG, &alone, NULL,
         .help = "make this server the only member; use it on one server only"},
        {"ignore-running", KM_OPT_FLAG, &ignore_running, NULL,
         .help = "proceed although an old server is running and cannot be stopped"},
        {"allow-unusable-keys", KM_OPT_FLAG, &allow_unusable_keys, NULL,
         .help = "restore even if some keys do not work on this server"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Stop all servers. Run this on one of them with --alone, start keymootd, and add the "
        "others with `keymoot cluster invite` and `join`. Without --alone, [members] must list the "
        "backup's members, and each of them must be restored.\n"
        "The command reads the shares from standard input, one per line, and tests every key "
        "before it writes anything. It never replaces a server's data. Repeat it if it is "
        "interrupted.",
        "--alone --from monday.kmb --config /etc/keymoot/server.conf "
        "--master-key /etc/keymoot/server/master.key"};

    return run_in_daemon(&usage, "--restore");
}

enum cli_exit cli_backup_verify(void)
{
    struct backup_source source = {0};
    const char *config = NULL;
    const char *master_key = NULL;
    bool header_only = false;
    const struct km_option options[] = {
        BACKUP_SOURCE_OPTIONS(&source),
        {"config", KM_OPT_TEXT, &config, "FILE",
         .help = "server.conf that names the CA, master key and HSM to use"},
        {"master-key", KM_OPT_TEXT, &master_key, "FILE",
         .help = "master key file, if the backup does not include it"},
        {"header-only", KM_OPT_FLAG, &header_only, NULL,
         .help = "ask for no shares; check only the signature, the master key and the key sets"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command reads the shares from standard input, one per line, and tests every key as "
        "`keymoot restore` does. It contacts no server and writes no file. It fails if a key does "
        "not work or could not be checked.",
        "--from monday.kmb --config /etc/keymoot/spare.conf",
    };

    return run_in_daemon(&usage, "--verify");
}

enum cli_exit cli_recover(void)
{
    struct km_confirm_options confirm = {0};
    const char *config = NULL;
    bool ignore_running = false;
    bool reset_policy = false;
    const struct km_option options[] = {
        {"config", KM_OPT_TEXT, &config, "FILE",
         .help = "server.conf of the surviving server, which must be stopped", .is_required = true},
        {"ignore-running", KM_OPT_FLAG, &ignore_running,
         .help = "proceed although another member is running"},
        {"reset-policy", KM_OPT_FLAG, &reset_policy,
         .help = "also return to the starter policy, if no officer can change the policy any more"},
        CLI_CONFIRM_OPTIONS(&confirm),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Use this when a majority of the voters is permanently lost. The command shows what this "
        "server has and what would be lost, asks for confirmation, and makes the server a cluster "
        "of one. Repeat it if it is interrupted.\n"
        "A log entry that cannot be applied is skipped only after the answer \"skip INDEX\" on "
        "standard input.",
        "--config /etc/keymoot/server.conf",
    };

    return run_in_daemon(&usage, "--recover");
}
