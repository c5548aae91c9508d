/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot, the administration command: looks up the subcommand in commands.def and runs it.
 * OpenSSL is initialized without the system's configuration, which might load keymoot's own
 * PKCS#11 module.
 */
#include "config.h"

#include "cli/core/cli.h"

#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"

#include <locale.h>
#include <openssl/crypto.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* The words for shared options in commands.def. */
enum {
    CLUSTER = CLI_TAKES_CLUSTER,
    TOKEN = CLUSTER | CLI_TAKES_TOKEN,
    LOGIN = TOKEN | CLI_TAKES_PIN,
    JSON = CLI_TAKES_JSON,
    CONFIRM = CLI_TAKES_CONFIRM,
};

static const struct cli_command commands[] = {
#define COMMAND(group, name, run, takes, summary) {group, name, run, takes, summary},
#include "cli/core/commands.def"
#undef COMMAND
};
#define N_COMMANDS KM_COUNT(commands)
#define SECURE_HEAP (64 * 1024) /* OpenSSL's locked memory for private keys */

static void print_help(FILE *out, const char *group)
{
    if (group)
        fprintf(out, "Usage: keymoot %s COMMAND [OPTIONS]\n\n", group);
    else
        fputs("Usage: keymoot COMMAND [OPTIONS]\n"
              "       keymoot --version\n\n"
              "Administer a keymoot cluster, and manage and use its keys. Start with\n"
              "`keymoot cluster create` on the first server, or `keymoot enroll` on an\n"
              "application's machine. `keymoot doctor` finds problems.\n\n",
              out);

    fputs("Commands:\n", out);
    for (size_t i = 0; i < N_COMMANDS; i++) {
        char name[64];

        if (group && strcmp(commands[i].group, group) != 0)
            continue;
        if (!group && i > 0 && strcmp(commands[i].group, commands[i - 1].group) != 0)
            fputc('\n', out);

        snprintf(name, sizeof(name), "%s %s", commands[i].group, commands[i].name);
        fprintf(out, "  %-22s %s\n", name, commands[i].summary);
    }

    fputs("\nAdd --help to a command to see its options.\n\nExit status:\n", out);
#define CLI_EXIT_ROW(name, number, text) fprintf(out, "  %d  %s\n", number, text);
    CLI_EXITS(CLI_EXIT_ROW)
#undef CLI_EXIT_ROW
}

static bool is_help(const char *word)
{
    return strcmp(word, "--help") == 0 || strcmp(word, "-h") == 0 || strcmp(word, "help") == 0;
}

/* Returns the command, or NULL. If `name` is NULL, any command of the group matches. */
static const struct cli_command *find_command(const char *group, const char *name)
{
    for (size_t i = 0; i < N_COMMANDS; i++)
        if (strcmp(commands[i].group, group) == 0 && (!name || strcmp(commands[i].name, name) == 0))
            return &commands[i];
    return NULL;
}

static bool has_subcommands(const char *group)
{
    for (size_t i = 0; i < N_COMMANDS; i++)
        if (strcmp(commands[i].group, group) == 0 && commands[i].name[0] != '\0')
            return true;
    return false;
}

static enum cli_exit run_command(const struct cli_command *command, int argc, char **argv)
{
    cli_invocation = (struct cli_invocation){command, argc, argv, CLI_USAGE};
    return command->run();
}

static enum cli_exit run(int argc, char **argv)
{
    if (argc < 2) {
        print_help(stderr, NULL);
        return CLI_USAGE;
    }

    if (is_help(argv[1])) {
        print_help(stdout, NULL);
        return CLI_OK;
    }

    if (strcmp(argv[1], "--version") == 0) {
        puts("keymoot " PACKAGE_VERSION);
        return CLI_OK;
    }

    const char *group = argv[1];
    if (!find_command(group, NULL))
        return KM_LOG_FAILURE(CLI_USAGE, "unknown command '%s'; see `keymoot --help`", group);

    /* A command of one word, such as `keymoot restore`. */
    const struct cli_command *command = find_command(group, "");
    if (command && (argc < 3 || argv[2][0] == '-' || !has_subcommands(group)))
        return run_command(command, argc - 1, argv + 1);

    if (argc < 3) {
        print_help(stderr, group);
        return CLI_USAGE;
    }

    if (is_help(argv[2])) {
        print_help(stdout, group);
        return CLI_OK;
    }

    command = find_command(group, argv[2]);
    if (!command)
        return KM_LOG_FAILURE(CLI_USAGE, "unknown command '%s %s'; see `keymoot %s --help`", group,
                              argv[2], group);

    return run_command(command, argc - 2, argv + 2);
}

int main(int argc, char **argv)
{
    if (!km_file_reserve_standard_fds())
        return CLI_FAILED;

    /* In the C locale, libsmartcols would escape non-ASCII characters. */
    setlocale(LC_CTYPE, "");

    if (km_log_open("keymoot", "stderr", KM_LOG_WARN) != KM_OK)
        return CLI_FAILED;
    if (OPENSSL_init_crypto(OPENSSL_INIT_NO_LOAD_CONFIG, NULL) != 1 ||
        CRYPTO_secure_malloc_init(SECURE_HEAP, 32) == 0)
        return KM_LOG_FAILURE(
            CLI_FAILED, "cannot initialize OpenSSL; check the locked memory limit (ulimit -l)");
    cli_exit(run(argc, argv));
}
