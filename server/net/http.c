/* SPDX-License-Identifier: Apache-2.0
 *
 * Serves a fixed list of pages with libmicrohttpd, which runs one thread. nng's HTTP server is not
 * used because it has no connection limit and no timeouts.
 */
#include "server/net/http.h"

#include "common/wire/sp.h"
#include "server/util/thread.h"

#include <errno.h>
#include <microhttpd.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define CONNECTIONS_MAX 16u
#define IDLE_TIMEOUT_S 5u
#define CONNECTION_BYTES ((size_t)8 * 1024) /* for a request with its headers */

struct km_http {
    struct MHD_Daemon *daemon;
    const struct km_http_page *pages;
    void *arg;
};

static enum MHD_Result send_text(struct MHD_Connection *connection, unsigned status,
                                 const char *type, char *text, size_t len,
                                 enum MHD_ResponseMemoryMode mode)
{
    struct MHD_Response *response = MHD_create_response_from_buffer(len, text, mode);
    if (!response) {
        if (mode == MHD_RESPMEM_MUST_FREE)
            free(text);
        return MHD_NO;
    }

    (void)MHD_add_response_header(response, MHD_HTTP_HEADER_CONTENT_TYPE, type);
    (void)MHD_add_response_header(response, MHD_HTTP_HEADER_CACHE_CONTROL, "no-store");

    enum MHD_Result result = MHD_queue_response(connection, status, response);
    MHD_destroy_response(response);
    return result;
}

static enum MHD_Result refuse(struct MHD_Connection *connection, unsigned status,
                              const char *reason)
{
    return send_text(connection, status, "text/plain", (char *)(uintptr_t)reason, strlen(reason),
                     MHD_RESPMEM_PERSISTENT);
}

static enum MHD_Result on_request(void *arg, struct MHD_Connection *connection, const char *url,
                                  const char *method, const char *version, const char *upload,
                                  size_t *upload_len, void **state)
{
    struct km_http *http = arg;
    const struct km_http_page *page = http->pages;
    char *text = NULL;
    size_t len = 0;

    (void)version;
    (void)upload;
    (void)upload_len;
    (void)state;
    if (strcmp(method, MHD_HTTP_METHOD_GET) != 0 && strcmp(method, MHD_HTTP_METHOD_HEAD) != 0)
        return refuse(connection, MHD_HTTP_METHOD_NOT_ALLOWED, "only GET and HEAD\n");

    while (page->path && strcmp(page->path, url) != 0)
        page++;
    if (!page->path)
        return refuse(connection, MHD_HTTP_NOT_FOUND, "no such page\n");

    FILE *out = open_memstream(&text, &len);
    if (!out)
        return MHD_NO;

    bool is_ok = page->write(http->arg, out);
    if (fclose(out) != 0) {
        free(text);
        return MHD_NO;
    }

    return send_text(connection, is_ok ? MHD_HTTP_OK : MHD_HTTP_SERVICE_UNAVAILABLE, page->type,
                     text, len, MHD_RESPMEM_MUST_FREE);
}

/* Returns a non-blocking listening socket, or -1 with `error`. */
static int listen_on(const char *address, struct km_error *error)
{
    const int on = 1;
    char host[256];
    const char *port;
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM,
                                   .ai_flags = AI_PASSIVE | AI_NUMERICSERV};
    struct addrinfo *found = NULL;
    int gai = EAI_NONAME;

    if (km_address_split(address, host, sizeof(host), &port))
        gai = getaddrinfo(host, port, &hints, &found);
    if (gai != 0) {
        km_error_set(error, "%s: %s", address, gai_strerror(gai));
        return -1;
    }

    int fd = socket(found->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0 || setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) != 0 ||
        bind(fd, found->ai_addr, found->ai_addrlen) != 0 || listen(fd, SOMAXCONN) != 0) {
        km_error_set(error, "%s: %s", address, strerror(errno));
        if (fd >= 0)
            close(fd);
        fd = -1;
    }

    freeaddrinfo(found);
    return fd;
}

static bool is_loopback(int fd)
{
    union {
        struct sockaddr any;
        struct sockaddr_in v4;
        struct sockaddr_in6 v6;
    } at = {0};

    socklen_t len = sizeof(at);
    if (getsockname(fd, &at.any, &len) != 0)
        return false;

    if (at.any.sa_family == AF_INET6)
        return IN6_IS_ADDR_LOOPBACK(&at.v6.sin6_addr);
    return ntohl(at.v4.sin_addr.s_addr) >> IN_CLASSA_NSHIFT == IN_LOOPBACKNET;
}

int km_http_listen(const char *address, struct km_error *error)
{
    int fd = listen_on(address, error);

    if (fd >= 0 && !is_loopback(fd)) {
        km_error_set(error,
                     "%s: the address for HTTP must be a loopback address, such as 127.0.0.1",
                     address);
        close(fd);
        return -1;
    }

    return fd;
}

enum km_err km_http_open(const char *address, const struct km_http_page *pages, void *arg,
                         struct km_http **ret, struct km_error *error)
{
    sigset_t old;
    int fd = km_http_listen(address, error);

    if (fd < 0)
        return KM_ERR_NET;

    struct km_http *http = calloc(1, sizeof(*http));
    if (http) {
        *http = (struct km_http){.pages = pages, .arg = arg};
        km_thread_block_signals(&old);
        http->daemon =
            MHD_start_daemon(MHD_USE_EPOLL_INTERNAL_THREAD, 0, NULL, NULL, on_request, http,
                             MHD_OPTION_LISTEN_SOCKET, fd, MHD_OPTION_CONNECTION_LIMIT,
                             CONNECTIONS_MAX, MHD_OPTION_CONNECTION_TIMEOUT, IDLE_TIMEOUT_S,
                             MHD_OPTION_CONNECTION_MEMORY_LIMIT, CONNECTION_BYTES, MHD_OPTION_END);
        km_thread_restore_signals(&old);
    }

    if (!http || !http->daemon) {
        km_error_set(error, "%s: %s", address, km_err_text(KM_ERR_NOMEM));
        if (!http) /* otherwise the library owns it, and may have closed it */
            close(fd);

        free(http);
        return KM_ERR_NOMEM;
    }

    *ret = http;
    return KM_OK;
}

void km_http_close(struct km_http *http)
{
    if (!http)
        return;
    MHD_stop_daemon(http->daemon);
    free(http);
}
