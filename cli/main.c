/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot, the administration command: looks up the subcommand in commands.def and runs it.
 */
#include "config.h"

#include "cli/commands.h"

#include "cli/client/cluster.h"
#include "cli/pki/admin_key.h"
#include "common/program/command/pin.h"
#include "common/program/process.h"
#include "common/util/log.h"

#include <errno.h>
#include <string.h>
#include <unistd.h>

static bool is_help(const char *word)
{
    return strcmp(word, "--help") == 0 || strcmp(word, "-h") == 0 || strcmp(word, "help") == 0;
}

static enum cli_exit print_help(int n, char **words)
{
    if (n == 0 || (n == 1 && cli_has_subcommands(words[0]))) {
        cli_print_commands(stdout, n == 0 ? NULL : words[0]);
        return CLI_OK;
    }

    const struct cli_command *command = cli_find_command(n, words);
    if (!command)
        return cli_fail_unknown(n, words);

    /* Pass none of the user's arguments on, because "--" would turn --help into an operand. */
    static char *help[] = {"" /* group */, "" /* name */, "--help", NULL};
    return cli_run_command(command, 3, help);
}

/* Executes keymoot-GROUP[-NAME] with the arguments after `words[0]`. Returns only on failure. */
static enum cli_exit execute_program(const struct cli_command *command, char **words)
{
    char name[32];
    char path[PATH_MAX];

    snprintf(name, sizeof(name), "keymoot-%s%s%s", command->group,
             command->name[0] != '\0' ? "-" : "", command->name);
    words[0] = name;
    execvpe(km_program_find(name, path), words, pin_get_environment());

    const char *reason = strerror(errno);
    cli_invocation.command = command;
    cli_open_unparsed_result(words);
    return KM_LOG_FAILURE(CLI_FAILED,
                          "cannot execute %s: %s" KM_REMEDY "install it beside this program", name,
                          reason);
}

/* `words` are the `n` arguments after the program's name. */
static enum cli_exit run(int n, char **words)
{
    if (n < 1) {
        cli_print_commands(stderr, NULL);
        return CLI_USAGE;
    }

    if (strcmp(words[0], "--version") == 0 || strcmp(words[0], "version") == 0) {
        puts("keymoot " PACKAGE_VERSION);
        return CLI_OK;
    }

    if (n > 1 && strcmp(words[0], "--complete") == 0) {
        admin_key_forbid_prompts();
        return cli_complete(n - 1, words + 1);
    }
    if (is_help(words[0]))
        return print_help(n > 1 && is_help(words[1]) ? 0 : n - 1, words + 1);

    const struct cli_command *command = cli_find_command(n, words);
    if (command && (command->flags & CLI_IS_PROGRAM))
        return execute_program(command, words);
    if (command) {
        cluster_apply_options(command);
        return cli_run_with_secure_heap(command, n, words);
    }
    if (n > 1 && is_help(words[1]))
        return print_help(1, words);
    if (n > 1 || !cli_has_subcommands(words[0])) {
        cli_open_unparsed_result(words);
        return cli_fail_unknown(n, words);
    }

    cli_print_commands(stderr, words[0]);
    return CLI_USAGE;
}

int main(int argc, char **argv)
{
    cli_exit_on_failure(cli_start());
    km_tls_key_set_filter(admin_key_filter);
    cli_exit(run(argc - 1, argv + 1));
}
