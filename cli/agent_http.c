/* SPDX-License-Identifier: Apache-2.0
 *
 * The agent's HTTP server: libmicrohttpd with a thread for each connection.
 *
 * Every local user can connect, and all have the same address. So that they cannot occupy all
 * connections, only UNAUTHENTICATED_MAX of them may be open without having sent the bearer token,
 * and a new one displaces the oldest. The token is checked before a body is read.
 */
#include "cli/agent.h"

#include "server/net/http.h"

#include <microhttpd.h>
#include <openssl/crypto.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

#define CONNECTIONS_MAX 768u /* below the usual limit of 1024 descriptors */
#define UNAUTHENTICATED_MAX 256
#define IDLE_TIMEOUT_S 30u
#define CONNECTION_BYTES ((size_t)16 * 1024) /* for a request's headers */
#define BODY_MAX ((size_t)128 * 1024)

struct agent_http {
    struct agent *agent;
    struct MHD_Daemon *daemon;

    pthread_mutex_t lock;                     /* protects the members below */
    int unauthenticated[UNAUTHENTICATED_MAX]; /* sockets, oldest first */
    size_t n_unauthenticated;
};

/* The body of an authenticated request. */
struct upload {
    char *data;
    size_t len;
    bool is_too_large;
};

/* --- connections --- */

static int socket_of(struct MHD_Connection *connection)
{
    return MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd;
}

/* The caller holds the lock. */
static void remove_at(struct agent_http *http, size_t i)
{
    http->n_unauthenticated--;
    memmove(http->unauthenticated + i, http->unauthenticated + i + 1,
            (http->n_unauthenticated - i) * sizeof(http->unauthenticated[0]));
}

static void add_unauthenticated(struct agent_http *http, int fd)
{
    pthread_mutex_lock(&http->lock);
    if (http->n_unauthenticated == UNAUTHENTICATED_MAX) {
        (void)shutdown(http->unauthenticated[0], SHUT_RDWR);
        remove_at(http, 0);
    }

    http->unauthenticated[http->n_unauthenticated++] = fd;
    pthread_mutex_unlock(&http->lock);
}

static void remove_unauthenticated(struct agent_http *http, int fd)
{
    pthread_mutex_lock(&http->lock);
    for (size_t i = 0; i < http->n_unauthenticated; i++) {
        if (http->unauthenticated[i] == fd) {
            remove_at(http, i);
            break;
        }
    }

    pthread_mutex_unlock(&http->lock);
}

/* The library reports the end of a connection before it closes the socket. */
static void on_connection(void *http, struct MHD_Connection *connection, void **state,
                          enum MHD_ConnectionNotificationCode code)
{
    (void)state;
    if (code == MHD_CONNECTION_NOTIFY_STARTED)
        add_unauthenticated(http, socket_of(connection));
    else
        remove_unauthenticated(http, socket_of(connection));
}

/* --- requests --- */

/* A NUL byte would cut the text short. It becomes a control character, which the parser refuses. */
static size_t unescape(void *arg, struct MHD_Connection *connection, char *text)
{
    size_t len = MHD_http_unescape(text);

    (void)arg;
    (void)connection;
    for (size_t i = 0; i < len; i++)
        if (text[i] == '\0')
            text[i] = '\1';
    return len;
}

static enum km_err authenticate(const struct agent *agent, struct MHD_Connection *connection,
                                struct km_error *error)
{
    const struct km_secret *expected = &agent->bearer_token;
    const char *token = MHD_lookup_connection_value(connection, MHD_HEADER_KIND, "X-Vault-Token");

    if (MHD_lookup_connection_value(connection, MHD_HEADER_KIND, "Origin"))
        return km_fail(error, KM_ERR_IDENTITY, "web pages may not use the agent");
    if (!token || strlen(token) != expected->len ||
        CRYPTO_memcmp(token, expected->data, expected->len) != 0)
        return km_fail(error, KM_ERR_IDENTITY, "X-Vault-Token is not the agent's bearer token");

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
    char *text = answer.body ? json_dumps(answer.body, JSON_COMPACT) : strdup("");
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

static enum MHD_Result begin_request(struct agent_http *http, struct MHD_Connection *connection,
                                     const struct agent_input *input, void **ret_upload)
{
    struct km_error error = {0};

    enum km_err err = authenticate(http->agent, connection, &error);
    if (err)
        return respond(connection, agent_refuse(input, err, error.reason));

    remove_unauthenticated(http, socket_of(connection));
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
    struct agent_http *http = arg;
    struct upload *upload = *state;
    struct agent_input input = {.method = method, .path = path};
    size_t len = *piece_len;

    (void)http_version;
    if (!upload)
        return begin_request(http, connection, &input, state);

    *piece_len = 0;
    if (len > 0)
        return append(upload, piece, len);
    if (upload->is_too_large)
        return respond(connection, agent_refuse(&input, KM_ERR_TOO_LARGE, "the body is too large"));

    input.version = MHD_lookup_connection_value(connection, MHD_GET_ARGUMENT_KIND, "version");
    input.list = MHD_lookup_connection_value(connection, MHD_GET_ARGUMENT_KIND, "list");
    input.body = upload->data;
    input.body_len = upload->len;
    return respond(connection, agent_answer(http->agent, &input, socket_of(connection)));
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

enum km_err agent_http_open(struct agent *agent, const char *address, struct agent_http **ret,
                            struct km_error *error)
{
    int fd = km_http_listen(address, error);
    if (fd < 0)
        return KM_ERR_NET;

    struct agent_http *http = malloc(sizeof(*http));
    cli_check_allocation(http != NULL);
    *http = (struct agent_http){.agent = agent, .lock = PTHREAD_MUTEX_INITIALIZER};

    /* clang-format off */
    http->daemon = MHD_start_daemon(
        MHD_USE_POLL_INTERNAL_THREAD | MHD_USE_THREAD_PER_CONNECTION | MHD_USE_ITC,
        0 /* port */, NULL, NULL, on_request, http,
        MHD_OPTION_LISTEN_SOCKET, fd,
        MHD_OPTION_CONNECTION_LIMIT, CONNECTIONS_MAX,
        MHD_OPTION_CONNECTION_TIMEOUT, IDLE_TIMEOUT_S,
        MHD_OPTION_CONNECTION_MEMORY_LIMIT, CONNECTION_BYTES,
        MHD_OPTION_NOTIFY_CONNECTION, on_connection, http,
        MHD_OPTION_NOTIFY_COMPLETED, on_request_end, NULL,
        MHD_OPTION_UNESCAPE_CALLBACK, unescape, NULL,
        MHD_OPTION_END);
    /* clang-format on */
    if (!http->daemon) {
        free(http);
        return km_fail(error, KM_ERR_NOMEM, "%s: cannot start the HTTP server", address);
    }

    *ret = http;
    return KM_OK;
}

void agent_http_close(struct agent_http *http)
{
    MHD_stop_daemon(http->daemon);
    free(http);
}
