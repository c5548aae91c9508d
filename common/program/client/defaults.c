/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses the configuration, token and PIN file that a command line leaves out. A context's token
 * is used only with its configuration, and its PIN only with its token, because wrong PINs lock the
 * caller out. Main thread.
 */
#include "common/program/client/context.h"

#include "common/program/client/login.h"
#include "common/util/log.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static struct context context; /* the one in use; cli_options borrows from it */

void context_give_up(enum cli_exit code)
{
    cli_exit(cli_invocation.usage_status == CLI_USAGE ? code : cli_invocation.usage_status);
}

/* Returns NULL for an empty variable too. */
static const char *get_variable(const char *name)
{
    const char *value = getenv(name);

    return value && value[0] != '\0' ? value : NULL;
}

void context_apply(bool uses_current)
{
    struct km_error error = {0};
    const char *current = "";

    if (cli_options.context && cli_options.config)
        context_give_up(KM_LOG_FAILURE(CLI_USAGE, "give either --context or --config"));

    /* The variables may be meant for another cluster than that of --context. */
    cli_options.is_context_given = cli_options.context != NULL;
    if (!cli_options.context && !cli_options.token)
        cli_options.token = get_variable("KEYMOOT_TOKEN");

    bool is_chosen = cli_options.context || cli_options.config || get_variable("KEYMOOT_CONF");

    /* Without the current context, the command might reach another cluster. */
    if (!is_chosen && uses_current && context_read_current(&current, &error) != KM_OK)
        context_give_up(cli_fail(CLI_CONF, &error));
    if (current[0] != '\0')
        cli_options.context = current;
    if (!cli_options.context)
        return;

    if (context_read(cli_options.context, &context, &error) != KM_OK)
        context_give_up(cli_fail(CLI_CONF, &error));
    if (context_check(&context, &error) != KM_OK)
        context_give_up(KM_LOG_FAILURE(CLI_CONF,
                                       "cannot use context %s: %s" KM_REMEDY
                                       "restore its files, or run `keymoot context remove %s`",
                                       cli_options.context, KM_ERROR_TEXT(&error),
                                       cli_options.context));

    cli_options.config = context.config;
    if (!cli_options.token)
        cli_options.token = context.token;
    if (!login_pin_file(cli_options.pin_file) && context.token &&
        strcmp(cli_options.token, context.token) == 0)
        cli_options.pin_file = context.pin_file;
}

void context_require_token(void)
{
    static Kmw__Reply *reply; /* cli_options borrows from it */
    struct km_client *client = NULL;

    if (cli_options.token)
        return;

    enum cli_exit code = cluster_open(cli_options.config, cli_options.timeout_s, &client);
    if (code == CLI_OK)
        code = cluster_list_tokens(client, &reply);
    km_client_free(client);
    if (code != CLI_OK)
        context_give_up(code);

    if (reply->token_list->n_tokens == 0)
        context_give_up(KM_LOG_FAILURE(CLI_NOT_FOUND, "this identity sees no token" KM_REMEDY
                                                      "ask an officer for one"));
    if (reply->token_list->n_tokens > 1)
        context_give_up(KM_LOG_FAILURE(CLI_USAGE,
                                       "this identity sees several tokens" KM_REMEDY
                                       "add --token with a label from `keymoot token list`"));

    cli_options.token = reply->token_list->tokens[0]->label;
}

static bool is_command_of_unit(void)
{
    const char *pid = get_variable("SYSTEMD_EXEC_PID");

    return pid && strtol(pid, NULL, 10) == getpid();
}

static bool knows_other_cluster;

static void note_other_cluster(const char *name)
{
    KM_CLEANUP(context_fini) struct context other = {0};

    knows_other_cluster |= context_read(name, &other, NULL) != KM_OK ||
                           context_is_other_cluster(&other, cli_options.config);
}

/* Names the current context before a confirmation, and whenever another cluster could be meant. */
static void announce_context(void)
{
    knows_other_cluster = context_is_other_cluster(&context, cluster_find_config(NULL));
    if (context_each(note_other_cluster, NULL) != KM_OK)
        knows_other_cluster = true;

    if (knows_other_cluster || (cli_invocation.command->flags & CLI_TAKES_CONFIRM))
        fprintf(stderr, "Using context %s.\n", cli_options.context);
}

void context_default_config(void)
{
    const unsigned flags = cli_invocation.command->flags;

    cli_options.is_token_given = cli_options.token != NULL;
    context_apply(!(flags & CLI_IS_FOR_MACHINE) && !is_command_of_unit());
    if (cli_options.context && !cli_options.is_context_given)
        announce_context();
}

void context_default_token(const struct km_option *own)
{
    const unsigned flags = cli_invocation.command->flags;

    /* A command with a --token of its own decides what its absence means. */
    if (!(flags & CLI_TAKES_TOKEN) || (own && km_options_find(own, "--token")))
        return;

    bool is_named =
        cli_options.is_token_given || (cli_options.is_context_given && cli_options.token);
    if (!is_named && cli_options.confirm.yes)
        context_give_up(KM_LOG_FAILURE(
            CLI_USAGE, "--yes does not apply to a default token" KM_REMEDY "add --token"));

    context_require_token();
    if (!is_named && (flags & CLI_TAKES_CONFIRM))
        fprintf(stderr, "Using token '%s'.\n", cli_options.token);
}
