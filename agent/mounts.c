/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns --token and --mount into the tables of tokens and mounts. A token has one login, however
 * many mounts it has. Main thread.
 */
#include "config.h"

#include "agent/setup.h"

#include "common/program/client/login.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <string.h>

/* True if `path` is `parent` or lies below it. */
static bool is_within(const char *path, const char *parent)
{
    size_t len = strlen(parent);

    return strncmp(path, parent, len) == 0 && (path[len] == '\0' || path[len] == '/');
}

/* Checks the path of `mount` against those before it. */
static enum cli_exit check_path(const struct agent_server *server, const struct agent_mount *mount)
{
    const char *path = mount->path;

    if (path[0] == '\0' || path[0] == '/' || path[strlen(path) - 1] == '/' ||
        !km_is_printable(path) || is_within(path, "sys") || is_within(path, "auth"))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--mount: '%s' cannot be a mount" KM_REMEDY
                              "give a path outside sys and auth, without a slash at either end",
                              path);

    for (const struct agent_mount *other = server->mounts; other < mount; other++)
        if (is_within(path, other->path) || is_within(other->path, path))
            return KM_LOG_FAILURE(
                CLI_USAGE, "--mount: '%s' overlaps the mount '%s'" KM_REMEDY "choose another path",
                path, other->path);

    return CLI_OK;
}

static struct agent *find_token(struct agent_server *server, const char *token)
{
    for (size_t i = 0; i < server->n_agents; i++)
        if (strcmp(server->agents[i].token, token) == 0)
            return &server->agents[i];

    return NULL;
}

static enum cli_exit open_token(struct agent_server *server, const char *token,
                                const char *pin_file, struct agent **ret)
{
    struct agent *agent = &server->agents[server->n_agents++];

    agent->token = token;
    agent->pin_file = login_pin_file(pin_file);
    agent->server = server;

    *ret = agent;
    return login_open(token, pin_file, &agent->login);
}

/* `text` is PATH=TOKEN[,PIN_FILE]. The mount's path owns the memory of all three parts. */
static enum cli_exit add_mount(struct agent_server *server, struct agent_mount *mount,
                               const char *text)
{
    char *rest = strdup(text);

    km_check_allocation(rest != NULL);
    mount->path = strsep(&rest, "=");

    const char *token = strsep(&rest, ",");
    const char *pin_file = rest;

    if (!token || token[0] == '\0')
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--mount %s names no token" KM_REMEDY "write --mount %s=%s", text,
                              KM_SHELL_WORD(mount->path), KM_SHELL_WORD(cli_options.token));
    KM_TRY(check_path(server, mount));

    mount->agent = find_token(server, token);
    if (mount->agent && pin_file)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--mount %s: token '%s' was named before" KM_REMEDY
                              "give its PIN file only the first time",
                              text, token);
    if (mount->agent)
        return CLI_OK;

    /* The default would be the PIN of --token, and a wrong PIN counts toward a lockout. */
    if (!pin_file && server->agents[0].pin_file)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--mount %s names no PIN file" KM_REMEDY "write --mount %s,FILE",
                              text, KM_SHELL_WORD(text));

    return open_token(server, token, pin_file, &mount->agent);
}

enum cli_exit mounts_open(struct agent_server *server, const struct agent_options *options)
{
    struct agent_mount *first = &server->mounts[0];

    if (options->mounts.n >= AGENT_MOUNTS_MAX)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--mount can be given at most %d times" KM_REMEDY "use two agents",
                              AGENT_MOUNTS_MAX - 1);

    first->path = strdup(cli_options.token);
    km_check_allocation(first->path != NULL);

    KM_TRY(open_token(server, cli_options.token, cli_options.pin_file, &first->agent));
    if (!login_is_client(first->agent->login))
        return KM_LOG_FAILURE(CLI_DENIED,
                              "the agent needs a client's certificate" KM_REMEDY "check --config");

    for (size_t i = 0; i < options->mounts.n; i++)
        KM_TRY(add_mount(server, &server->mounts[i + 1], options->mounts.items[i]));

    for (size_t i = 0; i < server->n_agents; i++)
        server->agents[i].decrypts_vault_format = options->decrypts_vault_format;
    return CLI_OK;
}

void mounts_close(struct agent_server *server)
{
    for (size_t i = 0; i < server->n_agents; i++)
        login_close(server->agents[i].login);
    for (struct agent_mount *mount = server->mounts; mount->path; mount++)
        free(mount->path);
}
