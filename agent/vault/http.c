/* SPDX-License-Identifier: Apache-2.0
 *
 * The agent's HTTP requests, each on its connection's thread. The bearer token is checked before a
 * body is read, and again before the request is executed.
 */
#include "agent/vault/agent.h"

#include "agent/core/unix_socket.h"
#include "common/program/values.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>

#define BEARER "Bearer "
#define BODY_MAX ((size_t)128 * 1024)
#define SOCKET_MODE 0660 /* programs have other users than the agent, and join its group */

/* The body of an authenticated request. */
struct upload {
    char *data;
    size_t len;
    bool is_too_large;
};

/* --- requests --- */

static const char *header(struct MHD_Connection *connection, const char *name)
{
    return MHD_lookup_connection_value(connection, MHD_HEADER_KIND, name);
}

static const char *find_token(struct MHD_Connection *connection)
{
    const char *token = header(connection, "X-Vault-Token");
    const char *authorization = header(connection, "Authorization");

    if (!token && authorization && strncmp(authorization, BEARER, strlen(BEARER)) == 0)
        return authorization + strlen(BEARER);
    return token;
}

static const char *argument(struct MHD_Connection *connection, const char *name)
{
    return MHD_lookup_connection_value(connection, MHD_GET_ARGUMENT_KIND, name);
}

static bool is_root_namespace(const char *name)
{
    return strcmp(name, "") == 0 || strcmp(name, "/") == 0 || strcmp(name, "root") == 0 ||
           strcmp(name, "root/") == 0;
}

static enum km_err check_headers(struct agent_server *server, struct MHD_Connection *connection,
                                 struct km_error *error)
{
    if (header(connection, "Origin"))
        return km_fail(error, KM_ERR_IDENTITY, "web pages may not use the agent");
    KM_TRY(server->bearer.check(server, connection, find_token(connection), error));

    /* The client would pass the response on, in the belief that it contains no secret. */
    if (header(connection, "X-Vault-Wrap-TTL"))
        return km_fail(error, KM_ERR_ARG,
                       "the agent cannot wrap responses" KM_REMEDY "omit X-Vault-Wrap-TTL");

    /* Programs in different namespaces would read and overwrite each other's secrets. */
    const char *name_space = header(connection, "X-Vault-Namespace");
    if (name_space && !is_root_namespace(name_space))
        return km_fail(error, KM_ERR_ARG,
                       "the agent has no namespaces" KM_REMEDY
                       "unset VAULT_NAMESPACE, and give each namespace its own token");

    /* A client that asks for pages until one is empty would never stop. */
    if (argument(connection, "after") || argument(connection, "limit"))
        return km_fail(error, KM_ERR_ARG,
                       "the agent returns whole lists" KM_REMEDY "omit `after` and `limit`");

    return KM_OK;
}

static void free_text(void *text)
{
    km_wipe(text, strlen(text));
    free(text);
}

/* Takes the response's body. MHD_NO makes the library close the connection without writing. */
static enum MHD_Result respond(struct MHD_Connection *connection, struct agent_response answer)
{
    size_t flags = JSON_COMPACT | km_json_precision(answer.body);
    char *text = answer.body ? json_dumps(answer.body, flags) : strdup("");
    struct MHD_Response *response = NULL;

    json_decref(answer.body);
    if (!text)
        return MHD_NO;

    if (answer.status != AGENT_NO_STATUS)
        response =
            MHD_create_response_from_buffer_with_free_callback(strlen(text), text, free_text);
    if (!response) {
        free_text(text);
        return MHD_NO;
    }

    (void)MHD_add_response_header(response, MHD_HTTP_HEADER_CONTENT_TYPE, "application/json");
    (void)MHD_add_response_header(response, MHD_HTTP_HEADER_CACHE_CONTROL, "no-store");

    enum MHD_Result result = MHD_queue_response(connection, answer.status, response);
    MHD_destroy_response(response);
    return result;
}

static bool is_health_check(struct MHD_Connection *connection, const struct agent_input *input)
{
    return strcmp(input->path, "/v1/sys/health") == 0 && !header(connection, "Origin") &&
           (strcmp(input->method, "GET") == 0 || strcmp(input->method, "HEAD") == 0);
}

static enum MHD_Result begin_request(struct agent_server *server, struct MHD_Connection *connection,
                                     const struct agent_input *input, void **ret_upload)
{
    struct km_error error = {0};

    enum km_err err = check_headers(server, connection, &error);
    if (err == KM_ERR_IDENTITY && is_health_check(connection, input))
        return respond(connection, agent_public_health(server));
    if (err)
        return respond(connection, agent_refuse(input, err, KM_ERROR_TEXT(&error)));

    *ret_upload = calloc(1, sizeof(struct upload));
    return *ret_upload ? MHD_YES : MHD_NO;
}

/* The excess of a large body is discarded, because no response is possible before its end. */
static enum MHD_Result append(struct upload *upload, const char *data, size_t len)
{
    upload->is_too_large = upload->is_too_large || len > BODY_MAX - upload->len;
    if (upload->is_too_large)
        return MHD_YES;

    if (!upload->data)
        upload->data = malloc(BODY_MAX);
    if (!upload->data)
        return MHD_NO;

    memcpy(upload->data + upload->len, data, len);
    upload->len += len;
    return MHD_YES;
}

/* The library calls this after the headers, for each piece of the body, and at the end. */
static enum MHD_Result on_request(void *arg, struct MHD_Connection *connection, const char *path,
                                  const char *method, const char *http_version, const char *piece,
                                  size_t *piece_len, void **state)
{
    struct agent_server *server = arg;
    struct upload *upload = *state;
    struct agent_input input = {.method = method, .path = path};
    struct km_error error = {0};
    size_t len = *piece_len;

    (void)http_version;
    if (!upload)
        return begin_request(server, connection, &input, state);

    *piece_len = 0;
    if (len > 0)
        return append(upload, piece, len);
    if (upload->is_too_large)
        return respond(connection, agent_refuse(&input, KM_ERR_TOO_LARGE, "the body is too large"));

    /* A thief could otherwise delay the body until after the token is replaced. */
    enum km_err err = check_headers(server, connection, &error);
    if (err)
        return respond(connection, agent_refuse(&input, err, KM_ERROR_TEXT(&error)));

    input.token = find_token(connection);
    input.version = argument(connection, "version");
    input.list = argument(connection, "list");
    input.body = upload->data;
    input.body_len = upload->len;
    input.fd = local_http_socket(connection);
    return respond(connection, agent_answer(server, &input));
}

static void on_request_end(void *arg, struct MHD_Connection *connection, void **state,
                           enum MHD_RequestTerminationCode code)
{
    struct upload *upload = *state;

    (void)arg;
    (void)connection;
    (void)code;
    if (!upload)
        return;

    km_wipe(upload->data, upload->len);
    free(upload->data);
    free(upload);
    *state = NULL;
}

/* --- the server --- */

enum km_err agent_http_listen(struct agent_server *server, const char *address,
                              struct km_error *error)
{
    if (strncmp(address, AGENT_UNIX_SCHEME, strlen(AGENT_UNIX_SCHEME)) != 0)
        return local_http_listen(&server->http, address, error);

    const char *path = address + strlen(AGENT_UNIX_SCHEME);
    if (path[0] != '/')
        return km_fail(error, KM_ERR_NET, "%s: the path is not absolute", address);
    if (unix_socket_listen(path, SOCKET_MODE, &server->http.fd, error) != KM_OK)
        return km_fail_amended(error, KM_ERR_NET, "%s: %s", address, error->cause);
    return KM_OK;
}

enum km_err agent_http_start(struct agent_server *server, struct km_error *error)
{
    server->http.on_request = on_request;
    server->http.on_request_end = on_request_end;
    server->http.arg = server;
    server->http.bearer_token = &server->bearer.token;
    return local_http_start(&server->http, error);
}
