/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds a command by its words, and lists the commands for --help. Main thread.
 */
#include "cli/commands.h"

#include "cli/core/flags.h"
#include "cli/keys/key_restore_options.h"
#include "common/program/start/agent_options.h"
#include "common/program/start/console_options.h"
#include "common/util/log.h"

#include <string.h>

/* keymoot executes these two as programs, and calls their functions only for help and completion.
 */
enum cli_exit cli_agent(void)
{
    return agent_parse_options(&(struct agent_options){0});
}

enum cli_exit cli_console(void)
{
    console_parse_options(&(struct console_options){0});
    return CLI_OK;
}

const struct cli_command cli_commands[] = {
#define COMMAND(group, name, run, flags, summary) {group, name, run, flags, summary},
#include "cli/core/commands.def"
#undef COMMAND
    {0},
};

/* A test checks that this names every group, in at most 40 lines. */
static const char overview[] =
    "Usage: keymoot COMMAND [OPTIONS]\n"
    "       keymoot --version\n"
    "\n"
    "Start with `keymoot cluster create` on the first server, or `keymoot enroll` on\n"
    "an application's machine. `keymoot help COMMAND` explains a command.\n"
    "\n"
    "Use keys and secrets:\n"
    "  enroll, renew      Obtain and renew an application's certificate\n"
    "  context            Remember and choose a cluster, identity and token\n"
    "  status             Show who you are, and which servers serve you\n"
    "  key, certificate   Create, import, export, certify, rotate and destroy keys\n"
    "  secret             Store, read and rotate passwords and other secrets\n"
    "  exec               Run a program with secrets as in-memory files\n"
    "  sign, verify       Sign a file, a pipe or a JWT, and check signatures\n"
    "  encrypt, decrypt   Protect a file or pipe with a key of the cluster\n"
    "  inspect, rewrap    Show or change the key of encrypted files\n"
    "  agent              Serve keys and secrets over Vault's API, or to Kubernetes\n"
    "  kmip               Issue the certificates of KMIP gateways and clients\n"
    "\n"
    "Control access:\n"
    "  token              Create the tokens that hold keys, and manage their PINs\n"
    "  identity           Invite applications; list and revoke identities\n"
    "  policy             Check, explain and apply the rules for who may do what\n"
    "  approval           Vote on changes that need several officers\n"
    "  alerts             List and clear alerts about unusual use\n"
    "  audit              Search, export and verify the audit log; write a report\n"
    "\n"
    "Run a cluster:\n"
    "  cluster            Found a cluster; invite, inspect and remove servers\n"
    "  doctor             Check this machine and the cluster, with remedies\n"
    "  console            Serve a read-only web page of the cluster's state\n"
    "  hsm                Set up and maintain hardware security modules\n"
    "  master-key         Encrypt and rotate the key that protects stored keys\n"
    "  pki                Issue and renew the certificates of servers and people\n"
    "\n"
    "Prepare for failures:\n"
    "  backup             Write and verify encrypted backups\n"
    "  restore, recover   Rebuild the cluster from a backup or a surviving server\n"
    "  drill              Inject faults under load, and measure their effect\n";

static const struct cli_command *find_exact(const char *group, const char *name)
{
    for (const struct cli_command *command = cli_commands; command->run; command++)
        if (strcmp(command->group, group) == 0 && strcmp(command->name, name) == 0)
            return command;
    return NULL;
}

bool cli_has_subcommands(const char *group)
{
    for (const struct cli_command *command = cli_commands; command->run; command++)
        if (strcmp(command->group, group) == 0 && command->name[0] != '\0')
            return true;
    return false;
}

const struct cli_command *cli_find_command(int n, char **words)
{
    if (n == 0)
        return NULL;
    if (n > 1 && cli_has_subcommands(words[0]))
        return find_exact(words[0], words[1]);
    return find_exact(words[0], "");
}

void cli_print_commands(FILE *out, const char *group)
{
    if (!group) {
        fputs(overview, out);
        return;
    }

    fprintf(out, "Usage: keymoot %s COMMAND [OPTIONS]\n\nCommands:\n", group);
    for (const struct cli_command *command = cli_commands; command->run; command++)
        if (strcmp(command->group, group) == 0)
            fprintf(out, "  %s %-*s %s\n", group, 22 - (int)strlen(group), command->name,
                    command->summary);

    if (strcmp(group, "secret") == 0)
        fputs("\nTo disable a secret, use `keymoot key suspend` or `key revoke` with --secret.\n",
              out);
    fputs("\nAdd --help to a command to see its options.\n", out);
}

/* Returns the name in `group`, or the group if that is NULL, that `typed` resembles; or NULL. */
static const char *find_similar(const char *group, const char *typed)
{
    if (group && strcmp(typed, "delete") == 0)
        typed = find_exact(group, "remove") ? "remove" : "destroy";

    for (const struct cli_command *command = cli_commands; command->run; command++) {
        const char *word = group ? command->name : command->group;

        if (group && strcmp(command->group, group) != 0)
            continue;
        if (km_is_typo_of(typed, strlen(typed), word))
            return word;
    }

    return NULL;
}

enum cli_exit cli_fail_unknown(int n, char **words)
{
    const char *group = n > 1 && cli_has_subcommands(words[0]) ? words[0] : NULL;
    const char *typed = group ? words[1] : words[0];
    const char *similar = find_similar(group, typed);
    char prefix[32] = "";

    if (typed[0] == '-')
        return KM_LOG_FAILURE(CLI_USAGE,
                              "'%.*s' is an option" KM_REMEDY
                              "put it after the command, or see `keymoot --help`",
                              km_option_name_len(typed), typed);
    if (group)
        snprintf(prefix, sizeof(prefix), "%s ", group);
    if (similar)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "unknown command '%s%s'" KM_REMEDY "did you mean `keymoot %s%s`?",
                              prefix, typed, prefix, similar);
    return KM_LOG_FAILURE(CLI_USAGE, "unknown command '%s%s'" KM_REMEDY "see `keymoot %s--help`",
                          prefix, typed, prefix);
}
