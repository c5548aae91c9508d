/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the agent's bearer token equal to the content of its file. One mutex covers reading the
 * file and comparing a token.
 */
#include "agent/setup.h"

#include "common/program/command/pin.h"
#include "common/util/conf.h"
#include "common/util/file.h"
#include "common/util/quote.h"
#include "common/util/try.h"

#include <pthread.h>
#include <sys/stat.h>

#define NAME "bearer token"
#define TOKEN_LEN_MIN 16

static enum km_err check_format(const char *source, const struct km_secret *token,
                                struct km_error *error)
{
    bool is_valid = token->len >= TOKEN_LEN_MIN;

    for (size_t i = 0; i < token->len; i++)
        is_valid = is_valid && token->data[i] > ' ' && token->data[i] <= '~';

    if (!is_valid)
        return km_fail(
            error, KM_ERR_CONF,
            "%s: a bearer token needs at least %d ASCII characters and no spaces" KM_REMEDY
            "replace it with the output of `openssl rand -hex 16`",
            source, TOKEN_LEN_MIN);
    return KM_OK;
}

static bool is_regular_file(const char *source)
{
    struct stat st;

    if (km_conf_variable(source) || pin_descriptor(source) >= 0)
        return false;
    return stat(source, &st) == 0 && S_ISREG(st.st_mode);
}

/* Reads the file unless it is unchanged. After a failure, the next call reads it again. */
static enum km_err refresh(struct agent_bearer *bearer, struct km_error *error)
{
    const char *file = bearer->file;
    uint64_t stamp = km_file_stamp(file);

    if (stamp != 0 && stamp == bearer->stamp)
        return KM_OK;

    bearer->stamp = 0;
    km_secret_free(&bearer->token);

    if (!is_regular_file(file))
        return km_fail(error, KM_ERR_IO,
                       "the agent's bearer file %s is missing" KM_REMEDY "write a new token to it",
                       file);
    if (km_file_is_world_writable(file))
        return km_fail(error, KM_ERR_DENIED,
                       "every user can change the bearer token in %s" KM_REMEDY
                       "run chmod o= %s, and replace the token",
                       file, KM_SHELL_WORD(file));

    KM_TRY(pin_read_text(NAME, file, &bearer->token, error));
    KM_TRY(check_format(file, &bearer->token, error));

    bearer->stamp = stamp;
    return KM_OK;
}

static enum km_err check_token(struct agent_server *server, struct MHD_Connection *connection,
                               const char *token, struct km_error *error)
{
    static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
    struct agent_bearer *bearer = &server->bearer;
    enum km_err err = KM_OK;

    pthread_mutex_lock(&mutex);
    if (bearer->file && refresh(bearer, error) != KM_OK)
        err = km_fail_amended(error, KM_ERR_IDENTITY, "%s", error->cause);
    else if (!local_http_authenticate(&server->http, connection, token))
        err = km_fail(error, KM_ERR_IDENTITY, "X-Vault-Token is not the agent's bearer token");
    pthread_mutex_unlock(&mutex);

    return err;
}

enum cli_exit bearer_open(struct agent_server *server, const char *source, bool generates)
{
    struct agent_bearer *bearer = &server->bearer;
    struct km_error error = {0};

    KM_TRY(pin_obtain(NAME, source, generates, stdout, &bearer->token));
    if (check_format(source, &bearer->token, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);

    bearer->check = check_token;
    if (is_regular_file(source))
        bearer->file = source;
    return CLI_OK;
}
