/* SPDX-License-Identifier: Apache-2.0
 *
 * Serves a fixed list of pages with libmicrohttpd, which runs one thread. nng's HTTP server is not
 * used because it has no connection limit and no timeouts. The functions for admission and for
 * listening sockets also serve the agent and the console.
 */
#include "common/net/http.h"

#include "common/net/http_tls.h"
#include "common/util/log_limiter.h"
#include "common/util/try.h"

#include <errno.h>
#include <microhttpd.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define CONNECTIONS_MAX 128u
#define CONNECTIONS_PER_SOURCE 16u
#define EVICTED_MAX 16u /* connections that the library has yet to close */
#define IDLE_TIMEOUT_S 10u
#define CONNECTION_BYTES ((size_t)8 * 1024) /* for a request with its headers */
#define TLS_INPUT_MAX ((size_t)32 * 1024)   /* bytes of a handshake and its one request */
#define TLS_PRIORITIES "NORMAL:-VERS-ALL:+VERS-TLS1.3:-GROUP-DH-ALL"

struct km_http {
    struct MHD_Daemon *daemon;
    bool is_local;
    const struct km_http_page *pages;
    void *arg;
    struct km_admission admission; /* no connection is exempt, since each has only one request */
    char certificate_path[PATH_MAX];

    pthread_mutex_t lock; /* protects the fields below */
    struct km_tls *tls;
    struct km_issuer own; /* the port's certificate and key */
};

/* --- admission --- */

struct admitted_socket {
    struct km_admission_entry entry; /* must be first */
    int fd;
    size_t n_received; /* bytes, counted only with TLS */
};

struct km_admission_entry *km_http_admit(struct km_admission *admission,
                                         struct MHD_Connection *connection,
                                         struct km_remote_source source)
{
    int fd = MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd;
    struct admitted_socket *admitted = malloc(sizeof(*admitted));

    if (!admitted) {
        (void)shutdown(fd, SHUT_RDWR);
        return NULL;
    }

    *admitted = (struct admitted_socket){.entry.source = source, .fd = fd};
    (void)km_admission_add(admission, &admitted->entry);
    return &admitted->entry;
}

void km_http_evict(struct km_admission_entry *entry, enum km_close_cause cause)
{
    (void)cause;
    (void)shutdown(((struct admitted_socket *)entry)->fd, SHUT_RDWR);
}

void km_http_release(struct km_admission *admission, struct km_admission_entry *entry)
{
    if (entry)
        km_admission_remove(admission, entry);
    free(entry);
}

static const struct sockaddr *address_of(struct MHD_Connection *connection)
{
    return MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CLIENT_ADDRESS)->client_addr;
}

/* --- TLS --- */

/* Returns a new reference. */
static struct km_tls *current_tls(struct km_http *http)
{
    pthread_mutex_lock(&http->lock);
    struct km_tls *tls = km_tls_ref(http->tls);
    pthread_mutex_unlock(&http->lock);

    return tls;
}

static gnutls_session_t session_of(struct MHD_Connection *connection)
{
    return MHD_get_connection_info(connection, MHD_CONNECTION_INFO_GNUTLS_SESSION)->tls_session;
}

/* Reports the end of the input at the limit. GnuTLS checks a message's length only when it has all
 * fragments, and skips any number of ChangeCipherSpec records. */
static ssize_t receive_limited(void *arg, void *buffer, size_t len)
{
    struct admitted_socket *admitted = arg;

    if (!admitted || admitted->n_received + len > TLS_INPUT_MAX)
        return 0;

    ssize_t n = recv(admitted->fd, buffer, len, 0);
    if (n > 0)
        admitted->n_received += (size_t)n;
    return n;
}

static void on_connection(void *arg, struct MHD_Connection *connection, void **state,
                          enum MHD_ConnectionNotificationCode event)
{
    struct km_http *http = arg;

    if (event == MHD_CONNECTION_NOTIFY_CLOSED) {
        km_http_release(&http->admission, *state);
        return;
    }

    *state =
        km_http_admit(&http->admission, connection, km_remote_source_of(address_of(connection)));
    if (http->is_local)
        return;

    gnutls_session_t session = session_of(connection);
    gnutls_transport_set_ptr2(session, *state, gnutls_transport_get_ptr(session));
    gnutls_transport_set_pull_function(session, receive_limited);

    /* on_handshake has no argument of its own. libmicrohttpd reads this pointer only for PSKs. */
    gnutls_session_set_ptr(session, http);
    gnutls_certificate_server_set_request(session, GNUTLS_CERT_REQUEST);
    km_http_tls_check_messages(session);
}

static int on_handshake(gnutls_session_t session, const struct gnutls_cert_retr_st *info,
                        gnutls_pcert_st **ret_chain, unsigned *ret_chain_len,
                        gnutls_ocsp_data_st **ret_ocsp, unsigned *ret_ocsp_len,
                        gnutls_privkey_t *ret_key, unsigned *ret_flags)
{
    struct km_http *http = gnutls_session_get_ptr(session);

    (void)info;
    pthread_mutex_lock(&http->lock);
    int rc = km_http_tls_credentials(&http->own, ret_chain, ret_key);
    pthread_mutex_unlock(&http->lock);

    if (rc != 0) {
        KM_LOG_LIMITED(KM_LOG_WARN, "http_address: cannot use its certificate: %s",
                       gnutls_strerror(rc));
        return -1;
    }

    *ret_chain_len = 1;
    *ret_ocsp = NULL;
    *ret_ocsp_len = 0;
    *ret_flags = GNUTLS_CERT_RETR_DEINIT_ALL;
    return 0;
}

/* If the client has presented a valid certificate, fills in `identity` and points `caller` to it.
 * Returns false for an invalid one. GnuTLS has verified in the handshake that the client holds the
 * key of the first certificate (RFC 8446 4.4.3), and nothing else. */
static bool authenticate(struct km_http *http, struct MHD_Connection *connection,
                         struct km_identity *identity, struct km_http_caller *caller)
{
    struct km_error error = {0};
    unsigned n = 0;

    const gnutls_datum_t *certs = gnutls_certificate_get_peers(session_of(connection), &n);
    if (!certs || n == 0)
        return true;

    struct km_tls *tls = current_tls(http);
    enum km_err err = km_http_tls_verify(tls, certs, n, identity, &error);

    km_tls_unref(tls);
    if (err) {
        KM_LOG_LIMITED(KM_LOG_WARN, "refused a request to http_address: %s", KM_ERROR_TEXT(&error));
        return false;
    }

    struct in6_addr host = km_remote_host_of(address_of(connection));

    memcpy(identity->address, &host, KM_ADDRESS_LEN);
    caller->identity = identity;
    return true;
}

/* --- requests --- */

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
    (void)MHD_add_response_header(response, MHD_HTTP_HEADER_ALLOW, "GET, HEAD");
    (void)MHD_add_response_header(response, MHD_HTTP_HEADER_CONNECTION, "close");

    enum MHD_Result result = MHD_queue_response(connection, status, response);
    MHD_destroy_response(response);
    return result;
}

static enum MHD_Result refuse(struct MHD_Connection *connection, unsigned status,
                              const char *reason)
{
    return send_text(connection, status, "text/plain", (char *)reason, strlen(reason),
                     MHD_RESPMEM_PERSISTENT);
}

static enum MHD_Result on_request(void *arg, struct MHD_Connection *connection, const char *url,
                                  const char *method, const char *version, const char *upload,
                                  size_t *upload_len, void **state)
{
    struct km_http *http = arg;
    const struct km_http_page *page = http->pages;
    struct km_http_caller caller = {.is_local = http->is_local};
    struct km_identity identity;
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

    if (!http->is_local && !authenticate(http, connection, &identity, &caller))
        return refuse(connection, MHD_HTTP_FORBIDDEN,
                      "the certificate is not valid here; the server's log has the reason\n");

    FILE *out = open_memstream(&text, &len);
    if (!out)
        return MHD_NO;

    enum km_http_status status = page->write(http->arg, &caller, out);
    bool is_written = !ferror(out);

    if (fclose(out) != 0 || !is_written) {
        free(text);
        return MHD_NO;
    }

    return send_text(connection, status, page->type, text, len, MHD_RESPMEM_MUST_FREE);
}

/* --- opening and closing --- */

int km_tcp_listen(const char *address, struct km_error *error)
{
    const int on = 1;
    struct sockaddr_storage at;

    if (km_listener_resolve(address, &at, error) != KM_OK)
        return -1;

    int fd = socket(at.ss_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0 || setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) != 0 ||
        bind(fd, (struct sockaddr *)&at, sizeof(at)) != 0 || listen(fd, SOMAXCONN) != 0) {
        km_error_set(error, "%s: %s", address, strerror(errno));
        km_closep(&fd);
        return -1;
    }

    return fd;
}

bool km_socket_is_loopback(int fd)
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

/* The library takes `fd`, and may close it even if it fails. */
static struct MHD_Daemon *start_daemon(struct km_http *http, int fd)
{
    const struct MHD_OptionItem none[] = {{MHD_OPTION_END, 0, NULL}};
    const struct MHD_OptionItem tls_options[] = {
        {MHD_OPTION_HTTPS_PRIORITIES, 0, (void *)TLS_PRIORITIES},
        {MHD_OPTION_HTTPS_CERT_CALLBACK2, 0, (void *)(uintptr_t)on_handshake},
        {MHD_OPTION_END, 0, NULL},
    };
    sigset_t all, old;

    /* The library's thread inherits this mask, so that it receives no signals. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &old);
    /* clang-format off */
    struct MHD_Daemon *daemon = MHD_start_daemon(
        MHD_USE_POLL_INTERNAL_THREAD | MHD_USE_ITC | (http->is_local ? 0 : MHD_USE_TLS),
        0 /* port */, NULL, NULL, on_request, http,
        MHD_OPTION_LISTEN_SOCKET, fd,
        MHD_OPTION_CONNECTION_LIMIT, CONNECTIONS_MAX + EVICTED_MAX,
        MHD_OPTION_CONNECTION_TIMEOUT, IDLE_TIMEOUT_S,
        MHD_OPTION_CONNECTION_MEMORY_LIMIT, CONNECTION_BYTES,
        MHD_OPTION_NOTIFY_CONNECTION, on_connection, http,
        MHD_OPTION_ARRAY, http->is_local ? none : tls_options,
        MHD_OPTION_END);
    /* clang-format on */
    pthread_sigmask(SIG_SETMASK, &old, NULL);

    return daemon;
}

enum km_err km_http_open(const char *address, struct km_tls *tls, const char *data_dir,
                         const struct km_http_page *pages, void *arg, struct km_http **ret,
                         struct km_error *error)
{
    int fd = km_tcp_listen(address, error);
    if (fd < 0)
        return KM_ERR_NET;

    struct km_http *http = calloc(1, sizeof(*http));
    if (!http) {
        close(fd);
        return km_fail(error, KM_ERR_NOMEM, "%s: %s", address, km_err_text(KM_ERR_NOMEM));
    }

    http->is_local = !tls || km_socket_is_loopback(fd);
    http->pages = pages;
    http->arg = arg;
    http->tls = tls ? km_tls_ref(tls) : NULL;
    pthread_mutex_init(&http->lock, NULL);
    km_admission_init(&http->admission, CONNECTIONS_MAX, CONNECTIONS_PER_SOURCE, km_http_evict);

    if (!http->is_local) {
        snprintf(http->certificate_path, PATH_MAX, "%s/metrics.crt", data_dir);

        enum km_err err = km_http_tls_load(tls, http->certificate_path, &http->own, error);
        if (err) {
            close(fd);
            km_http_close(http);
            return err;
        }
    }

    http->daemon = start_daemon(http, fd);
    if (!http->daemon) {
        bool lacks_tls = !http->is_local && MHD_is_feature_supported(MHD_FEATURE_TLS) != MHD_YES;

        km_http_close(http);
        return km_fail(error, KM_ERR_NET, "%s: cannot start the HTTP server%s", address,
                       lacks_tls ? ": libmicrohttpd lacks TLS; use a loopback address" : "");
    }

    *ret = http;
    return KM_OK;
}

void km_http_set_tls(struct km_http *http, struct km_tls *tls)
{
    struct km_error error = {0};
    struct km_issuer own;

    if (!http || http->is_local)
        return;

    enum km_err err = km_http_tls_load(tls, http->certificate_path, &own, &error);
    if (err) {
        km_log(KM_LOG_WARN, "http_address keeps its previous certificate: %s",
               KM_ERROR_TEXT(&error));
        km_issuer_fini(&own);
    }

    pthread_mutex_lock(&http->lock);
    struct km_tls *old = http->tls;
    http->tls = km_tls_ref(tls);
    if (!err) {
        km_issuer_fini(&http->own);
        http->own = own;
    }

    pthread_mutex_unlock(&http->lock);
    km_tls_unref(old);
}

void km_http_close(struct km_http *http)
{
    if (!http)
        return;

    if (http->daemon)
        MHD_stop_daemon(http->daemon);
    km_admission_fini(&http->admission);
    km_issuer_fini(&http->own);
    km_tls_unref(http->tls);
    pthread_mutex_destroy(&http->lock);
    free(http);
}
