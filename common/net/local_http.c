/* SPDX-License-Identifier: Apache-2.0
 *
 * The local HTTP server of the agent and the console. Every local user can connect, from any
 * loopback address, so all count as one source. Only UNAUTHENTICATED_MAX connections may be open
 * without having sent the bearer token, and a new one displaces the oldest.
 */
#include "common/net/local_http.h"

#include "common/net/http.h"

#include <openssl/crypto.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define CONNECTIONS_MAX 768u /* below the usual limit of 1024 descriptors */
#define UNAUTHENTICATED_MAX 256u
#define IDLE_TIMEOUT_S 30u
#define CONNECTION_BYTES ((size_t)16 * 1024) /* for a request's headers */

/* --- connections --- */

int local_http_socket(struct MHD_Connection *connection)
{
    return MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd;
}

static void on_connection(void *arg, struct MHD_Connection *connection, void **state,
                          enum MHD_ConnectionNotificationCode code)
{
    struct local_http *http = arg;

    if (code == MHD_CONNECTION_NOTIFY_STARTED)
        *state = km_http_admit(&http->admission, connection, (struct km_remote_source){{0}});
    else
        km_http_release(&http->admission, *state);
}

/* --- requests --- */

/* A NUL byte would cut the text short. It becomes a control character, which handlers refuse. */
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

bool local_http_authenticate(struct local_http *http, struct MHD_Connection *connection,
                             const char *token)
{
    const struct km_secret *expected = http->bearer_token;

    if (!token || strlen(token) != expected->len ||
        CRYPTO_memcmp(token, expected->data, expected->len) != 0)
        return false;

    struct km_admission_entry *entry =
        MHD_get_connection_info(connection, MHD_CONNECTION_INFO_SOCKET_CONTEXT)->socket_context;
    if (entry)
        km_admission_exempt(&http->admission, entry);
    return true;
}

/* --- the server --- */

static void find_authority(struct local_http *http, int fd)
{
    struct sockaddr_storage at = {0};
    socklen_t len = sizeof(at);

    if (getsockname(fd, (struct sockaddr *)&at, &len) == 0)
        km_remote_address_format((struct sockaddr *)&at, http->authority);
}

enum km_err local_http_listen(struct local_http *http, const char *address, struct km_error *error)
{
    int fd = km_tcp_listen(address, error);
    if (fd < 0)
        return KM_ERR_NET;

    if (!km_socket_is_loopback(fd)) {
        close(fd);
        return km_fail(error, KM_ERR_NET,
                       "%s: the address for HTTP must be a loopback address, such as 127.0.0.1",
                       address);
    }

    find_authority(http, fd);
    http->fd = fd;
    return KM_OK;
}

enum km_err local_http_start(struct local_http *http, struct km_error *error)
{
    km_admission_init(&http->admission, UNAUTHENTICATED_MAX, UNAUTHENTICATED_MAX, km_http_evict);

    /* clang-format off */
    http->daemon = MHD_start_daemon(
        MHD_USE_POLL_INTERNAL_THREAD | MHD_USE_THREAD_PER_CONNECTION | MHD_USE_ITC,
        0 /* port */, NULL, NULL, http->on_request, http->arg,
        MHD_OPTION_LISTEN_SOCKET, http->fd,
        MHD_OPTION_CONNECTION_LIMIT, CONNECTIONS_MAX,
        MHD_OPTION_CONNECTION_TIMEOUT, IDLE_TIMEOUT_S,
        MHD_OPTION_CONNECTION_MEMORY_LIMIT, CONNECTION_BYTES,
        MHD_OPTION_NOTIFY_CONNECTION, on_connection, http,
        MHD_OPTION_NOTIFY_COMPLETED, http->on_request_end, NULL,
        MHD_OPTION_UNESCAPE_CALLBACK, unescape, NULL,
        MHD_OPTION_END);
    /* clang-format on */
    if (!http->daemon)
        return km_fail(error, KM_ERR_NOMEM, "cannot start the HTTP server");

    return KM_OK;
}

void local_http_close(struct local_http *http)
{
    MHD_stop_daemon(http->daemon);
    km_admission_fini(&http->admission);
}
