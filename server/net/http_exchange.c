/* SPDX-License-Identifier: Apache-2.0
 *
 * Only the request line is interpreted. Headers are skipped and each response closes the
 * connection, so there are no bodies, encodings or pipelined requests to parse (RFC 9112 9.6).
 */
#include "config.h"

#include "server/net/http_exchange.h"

#include "server/net/remote_address.h"
#include "server/util/log_limiter.h"

#include <errno.h>
#include <openssl/err.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>

#define REQUEST_MAX 8192 /* bytes of a request with its headers */
#define PLAIN_TEXT "text/plain; charset=utf-8"

struct km_http_exchange {
    int fd;
    struct in6_addr peer;
    const struct km_http_page *pages;
    void *arg;

    struct km_channel *channel; /* NULL: plain HTTP */
    SSL *ssl;                   /* belongs to the channel */

    char request[REQUEST_MAX + 1];
    size_t request_len;
    char *response; /* NULL until the request is complete */
    size_t response_len;
    size_t sent_len;
};

struct km_http_exchange *km_http_exchange_new(int fd, const struct sockaddr *peer,
                                              struct km_tls *tls, const struct km_http_page *pages,
                                              void *arg)
{
    struct km_http_exchange *exchange = calloc(1, sizeof(*exchange));

    if (!exchange)
        return NULL;

    exchange->fd = fd;
    exchange->peer = km_remote_host_of(peer);
    exchange->pages = pages;
    exchange->arg = arg;

    if (tls && km_channel_new(tls, NULL, NULL, &exchange->channel) == KM_OK)
        exchange->ssl = km_channel_use_socket(exchange->channel, fd);
    if (tls && !exchange->ssl) {
        km_http_exchange_free(exchange);
        return NULL;
    }

    return exchange;
}

void km_http_exchange_free(struct km_http_exchange *exchange)
{
    if (!exchange)
        return;

    km_channel_free(exchange->channel);
    free(exchange->response);
    free(exchange);
}

/* --- the response --- */

static enum km_http_status write_page(struct km_http_exchange *exchange,
                                      const struct km_http_page *page, FILE *out)
{
    struct km_http_caller caller = {.is_local = !exchange->ssl};
    struct km_identity identity;

    if (exchange->ssl && km_channel_socket_peer(exchange->channel, &identity)) {
        memcpy(identity.address, &exchange->peer, KM_ADDRESS_LEN);
        caller.identity = &identity;
    }

    return page->write(exchange->arg, &caller, out);
}

static enum km_http_status write_body(struct km_http_exchange *exchange, FILE *out,
                                      const char **ret_type)
{
    const struct km_http_page *page = exchange->pages;
    char method[16];
    char target[256];
    char minor_version;

    if (sscanf(exchange->request, "%15[A-Z] %255s HTTP/1.%c", method, target, &minor_version) !=
        3) {
        fputs("malformed request\n", out);
        return KM_HTTP_BAD_REQUEST;
    }

    if (strcmp(method, "GET") != 0 && strcmp(method, "HEAD") != 0) {
        fputs("only GET and HEAD\n", out);
        return KM_HTTP_METHOD_NOT_ALLOWED;
    }

    target[strcspn(target, "?")] = '\0';
    while (page->path && strcmp(page->path, target) != 0)
        page++;
    if (!page->path) {
        fputs("no such page\n", out);
        return KM_HTTP_NOT_FOUND;
    }

    *ret_type = page->type;
    return write_page(exchange, page, out);
}

static const char *reason_phrase(enum km_http_status status)
{
    switch (status) {
    case KM_HTTP_OK:
        return "OK";
    case KM_HTTP_BAD_REQUEST:
        return "Bad Request";
    case KM_HTTP_FORBIDDEN:
        return "Forbidden";
    case KM_HTTP_NOT_FOUND:
        return "Not Found";
    case KM_HTTP_METHOD_NOT_ALLOWED:
        return "Method Not Allowed";
    default:
        return "Service Unavailable";
    }
}

/* Sets exchange->response. Returns false when out of memory. */
static bool respond(struct km_http_exchange *exchange)
{
    bool has_body = strncmp(exchange->request, "HEAD ", strlen("HEAD ")) != 0;
    const char *type = PLAIN_TEXT;
    char *body = NULL;
    size_t body_len = 0;
    char *response = NULL;
    int len = -1;

    FILE *out = open_memstream(&body, &body_len);
    if (!out)
        return false;

    enum km_http_status status = write_body(exchange, out, &type);
    bool is_written = !ferror(out);

    if (fclose(out) == 0 && is_written)
        len = asprintf(&response,
                       "HTTP/1.1 %d %s\r\nContent-Type: %s\r\nContent-Length: %zu\r\n"
                       "Allow: GET, HEAD\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n%s",
                       status, reason_phrase(status), type, body_len, has_body ? body : "");
    free(body);
    if (len < 0)
        return false;

    exchange->response = response;
    exchange->response_len = (size_t)len;
    return true;
}

/* --- input and output --- */

/* Returns the event to wait for after a read or write has returned `result`, or 0 if it failed.
 * TLS may have to wait for another event than `usual`. */
static short event_after(const struct km_http_exchange *exchange, ssize_t result, short usual)
{
    if (!exchange->ssl)
        return result < 0 && errno == EAGAIN ? usual : 0;

    switch (SSL_get_error(exchange->ssl, (int)result)) {
    case SSL_ERROR_WANT_READ:
        return POLLIN;
    case SSL_ERROR_WANT_WRITE:
        return POLLOUT;
    default:
        break;
    }

    /* The reason is set only if a certificate was refused, so port scans are not logged. */
    const char *reason = km_channel_error(exchange->channel)->reason;
    if (reason[0] != '\0')
        KM_LOG_LIMITED(KM_LOG_WARN, "refused a connection to http_address: %s", reason);
    return 0;
}

static ssize_t receive_some(struct km_http_exchange *exchange)
{
    char *end = exchange->request + exchange->request_len;
    size_t room = REQUEST_MAX - exchange->request_len;

    ERR_clear_error();
    if (exchange->ssl)
        return SSL_read(exchange->ssl, end, (int)room);
    return recv(exchange->fd, end, room, 0);
}

static ssize_t send_some(struct km_http_exchange *exchange)
{
    const char *rest = exchange->response + exchange->sent_len;
    size_t len = exchange->response_len - exchange->sent_len;

    ERR_clear_error();
    if (exchange->ssl)
        return SSL_write(exchange->ssl, rest, (int)len);
    return send(exchange->fd, rest, len, MSG_NOSIGNAL);
}

static bool ends_headers(const char *request)
{
    return strstr(request, "\n\r\n") || strstr(request, "\n\n");
}

short km_http_exchange_advance(struct km_http_exchange *exchange)
{
    while (!exchange->response) {
        if (exchange->request_len == REQUEST_MAX)
            return 0;

        ssize_t n = receive_some(exchange);
        if (n <= 0)
            return event_after(exchange, n, POLLIN);

        exchange->request_len += (size_t)n;
        if (ends_headers(exchange->request) && !respond(exchange))
            return 0;
    }

    while (exchange->sent_len < exchange->response_len) {
        ssize_t n = send_some(exchange);
        if (n <= 0)
            return event_after(exchange, n, POLLOUT);

        exchange->sent_len += (size_t)n;
    }

    if (exchange->ssl)
        (void)SSL_shutdown(exchange->ssl);
    return 0;
}
