/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot restore, backup verify and recover. They need the server's storage and back ends, so
 * after checking the command line they become keymootd (server/recovery/), which has the same
 * options.
 */
#include "cli/cli.h"
#include "cli/daemon.h"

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
    {"from", CLI_TEXT, &(source)->from, "FILE", .help = "the backup", .is_required = true}, \
    {"ca", CLI_TEXT, &(source)->ca, "FILE", .help = "CA certificate of the signer; default: that of server.conf"}, \
    {"fingerprint", CLI_TEXT, &(source)->fingerprint, "HEX", .help = "trust this backup, whoever signed it"}
/* clang-format on */

static enum cli_exit run_in_daemon(const struct cli_command *self, const struct cli_usage *usage,
                                   char *mode, int argc, char **argv)
{
    enum cli_exit code = cli_parse(self, usage, argc, argv);
    if (code != CLI_GO)
        return code;

    char **arguments = calloc((size_t)argc + 3, sizeof(*arguments));
    if (!arguments)
        return KM_LOG_FAILURE(CLI_FAILED, "out of memory");

    arguments[0] = "keymootd";
    arguments[1] = mode;
    memcpy(arguments + 2, argv, (size_t)argc * sizeof(*argv));
    cli_become_daemon(arguments);

    free(arguments);
    return CLI_FAILED;
}

enum cli_exit cli_restore(const struct cli_command *self, int argc, char **argv)
{
    struct backup_source source = {0};
    const char *config = NULL;
    const char *master_key = NULL;
    bool allow_unusable_keys = false;
    const struct cli_option options[] = {
        BACKUP_SOURCE_OPTIONS(&source),
        {"config", CLI_TEXT, &config, "FILE", .help = "server.conf of this machine's server",
         .is_required = true},
        {"master-key", CLI_TEXT, &master_key, "FILE",
         .help = "the master key's file; written from the backup if it does not exist"},
        {"allow-unusable-keys", CLI_FLAG, &allow_unusable_keys, NULL,
         .help = "restore even if some keys do not work on this server"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Run it with the same backup for each server under [members], then start keymootd. It "
        "reads the\n"
        "shares from standard input, one per line, and tries every key before it writes anything.\n"
        "It never replaces a server's data. If it is interrupted, run it again.",
        "--from monday.kmb --config /etc/keymoot/server.conf --master-key /etc/keymoot/master.key"};

    return run_in_daemon(self, &usage, "--restore", argc, argv);
}

enum cli_exit cli_backup_verify(const struct cli_command *self, int argc, char **argv)
{
    struct backup_source source = {0};
    const char *config = NULL;
    const char *master_key = NULL;
    bool header_only = false;
    const struct cli_option options[] = {
        BACKUP_SOURCE_OPTIONS(&source),
        {"config", CLI_TEXT, &config, "FILE",
         .help = "a server.conf whose CA, master key and HSM to use"},
        {"master-key", CLI_TEXT, &master_key, "FILE",
         .help = "the master key, if the backup does not include it"},
        {"header-only", CLI_FLAG, &header_only, NULL,
         .help = "ask for no shares; check only the signature, the master key and the key sets"},
        {0},
    };
    const struct cli_usage usage = {options,
                                    "It reads the shares from standard input, one per line, and "
                                    "tries every key as `keymoot restore` does.\n"
                                    "It contacts no server and writes no file. It fails if a key "
                                    "does not work or could not be checked.",
                                    "--from monday.kmb --config /etc/keymoot/spare.conf"};

    return run_in_daemon(self, &usage, "--verify", argc, argv);
}

enum cli_exit cli_recover(const struct cli_command *self, int argc, char **argv)
{
    struct km_confirm_options confirm = {0};
    const char *config = NULL;
    const struct cli_option options[] = {
        {"config", CLI_TEXT, &config, "FILE",
         .help = "server.conf of the surviving server, which is stopped", .is_required = true},
        CLI_CONFIRM_OPTIONS(&confirm),
        {0},
    };
    const struct cli_usage usage = {options,
                                    "Use it when a majority of the servers is lost for good. It "
                                    "shows what this server has and what would\n"
                                    "be lost, and asks. The server is then a cluster of one. If it "
                                    "is interrupted, run it again.\n"
                                    "A log entry that cannot be applied is skipped only after the "
                                    "answer \"skip INDEX\" on standard input.",
                                    "--config /etc/keymoot/server.conf"};

    return run_in_daemon(self, &usage, "--recover", argc, argv);
}
