/* SPDX-License-Identifier: Apache-2.0
 *
 * The connections of the KMIP gateway. Each has a thread that blocks on its socket. The listener's
 * thread accepts them, shuts their sockets down at their deadlines, and frees them.
 *
 * A connection is unconfirmed until the cluster has accepted its certificate. Confirmed and
 * unconfirmed connections have separate limits, so strangers and revoked clients cannot displace
 * working ones. For admission control, the source of a connection is its address during the
 * handshake, and its certificate afterwards.
 */
#include "config.h"

#include "agent/kmip/listener.h"

#include "agent/kmip/metrics.h"
#include "common/net/admission.h"
#include "common/program/values.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log_limiter.h"
#include "common/util/result.h"
#include "common/util/secret.h"
#include "libclient/kmip_client.h"

#include <errno.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#define CONNECTIONS_MAX 512u       /* of each kind */
#define CLIENT_SHARE 4             /* one certificate gets a quarter of them */
#define TURNS_MAX 4                /* messages of one certificate that are executed at once */
#define TRANSFER_MS 30000          /* for a whole handshake, request or response */
#define IDLE_MS (24 * 3600 * 1000) /* Ceph fails a request if its pooled connection was closed */
#define KEEPALIVE_IDLE_S 60
#define TICK_MS 250
#define ACCEPT_PAUSE_US 10000
#define NO_DEADLINE INT64_MAX

/* What the connections of one certificate share. A revoked certificate must not use up the limits
 * of its successor, so they do not go by name. It lasts as long as the listener. */
struct account {
    struct account *next;
    X509 *certificate;
    char name[KM_NAME_MAX + 1];
    struct km_log_limiter log;
    atomic_bool was_denied;
    unsigned n_turns;
    pthread_cond_t turn_ended;
};

struct connection {
    struct km_admission_entry entry; /* first, so that a pointer to it is one to the connection */
    struct connection *next;
    struct kmip_listener *listener;
    pthread_t thread;
    int fd;
    SSL *ssl;
    char peer[KM_REMOTE_ADDRESS_MAX];
    _Atomic int64_t deadline_ms; /* km_now_ms */
    atomic_bool has_ended;       /* its thread can be joined */

    struct in6_addr host;
    struct kmip_client client;
    char name_space[KM_NAME_MAX + 1]; /* empty until the cluster has confirmed the client */
    bool is_refused;                  /* the cluster does not admit the client */

    struct account *account;        /* NULL during the handshake */
    struct km_admission *admission; /* the one that has its entry */
    bool is_closed;
};

struct kmip_listener {
    struct login *login;
    const char *certificate_file;
    uint64_t certificate_stamp;
    SSL_CTX *tls;
    int fd;
    unsigned connections_max; /* of each kind */
    pthread_t thread;
    atomic_bool is_stopping;
    struct kmip_metrics metrics;
    struct km_http *http;

    pthread_mutex_t lock; /* protects the lists, the turns, and all calls of admission control */
    struct km_admission unconfirmed;
    struct km_admission confirmed;
    struct connection *connections;
    struct account *accounts;
};

/* --- limits on connections; the caller holds the lock --- */

/* Ends all waits of the connection's thread, except one for the cluster. */
static void drop(struct connection *connection, const char *reason)
{
    struct account *account = connection->account;

    if (connection->is_closed)
        return;

    connection->is_closed = true;
    if (account) {
        km_log_limited(&account->log, KM_LOG_WARN, "disconnected KMIP client '%s' at %s: %s",
                       account->name, connection->peer, reason);
        pthread_cond_broadcast(&account->turn_ended);
    } else {
        KM_LOG_LIMITED(KM_LOG_WARN, "ended the handshake with %s: %s", connection->peer, reason);
    }

    connection->listener->metrics.n_dropped++;
    (void)shutdown(connection->fd, SHUT_RDWR);
}

static void evict(struct km_admission_entry *entry, enum km_close_cause cause)
{
    (void)cause;
    drop((struct connection *)entry, "it has too many connections");
}

/* Makes `connection` the newest of its certificate in `admission`, so it is evicted last. */
static void move_to(struct connection *connection, struct km_admission *admission)
{
    const uintptr_t account = (uintptr_t)connection->account;

    if (connection->is_closed)
        return;

    km_admission_remove(connection->admission, &connection->entry);

    /* The source of an address begins with its IP version, so this one differs from all of them. */
    connection->entry.source = (struct km_remote_source){{0}};
    memcpy(connection->entry.source.bytes + 1, &account, sizeof(account));

    connection->admission = admission;
    (void)km_admission_add(admission, &connection->entry);
}

static struct account *account_of(struct kmip_listener *listener, X509 *certificate,
                                  const struct kmip_client *client)
{
    struct account *account;

    /* Compare only signed fields, because a client could vary the encoding of the others. */
    for (account = listener->accounts; account; account = account->next)
        if (X509_issuer_and_serial_cmp(account->certificate, certificate) == 0 &&
            X509_subject_name_cmp(account->certificate, certificate) == 0)
            return account;

    account = km_calloc(1, sizeof(*account));
    strcpy(account->name, client->name);
    account->certificate = certificate;
    X509_up_ref(certificate);
    km_log_limiter_init(&account->log);
    pthread_cond_init(&account->turn_ended, NULL);

    account->next = listener->accounts;
    listener->accounts = account;
    return account;
}

/* --- a message; on the connection's thread --- */

/* Turns keep one client from taking all of the gateway's connections to the cluster. */
static bool begin_turn(struct connection *connection)
{
    const int64_t start_ms = km_now_ms();
    pthread_mutex_t *lock = &connection->listener->lock;
    struct account *account = connection->account;

    pthread_mutex_lock(lock);
    while (account->n_turns == TURNS_MAX && !connection->is_closed) {
        /* The messages in progress may learn of longer timers. */
        const int64_t end_ms = start_ms + login_longest_call_ms(connection->listener->login);
        const struct timespec until = km_clock_at(end_ms);

        if (km_now_ms() >= end_ms)
            break;
        (void)pthread_cond_clockwait(&account->turn_ended, lock, CLOCK_MONOTONIC, &until);
    }

    bool has_turn = account->n_turns < TURNS_MAX;
    account->n_turns += has_turn;
    pthread_mutex_unlock(lock);
    return has_turn;
}

static void end_turn(struct connection *connection)
{
    pthread_mutex_lock(&connection->listener->lock);
    connection->account->n_turns--;
    pthread_cond_signal(&connection->account->turn_ended);
    pthread_mutex_unlock(&connection->listener->lock);
}

static enum kmip_result confirm(struct connection *connection, struct km_error *error)
{
    struct kmip_listener *listener = connection->listener;
    struct account *account = connection->account;

    if (connection->name_space[0] == '\0') {
        /* Each check is a request, so a revoked client gets only a few per second. */
        if (account->was_denied)
            sleep(1);

        enum kmip_result result = kmip_connect(listener->login, connection->name_space, error);
        if (result != KMIP_OK)
            return result;

        account->was_denied = false;
    }

    pthread_mutex_lock(&listener->lock);
    move_to(connection, &listener->confirmed);
    pthread_mutex_unlock(&listener->lock);
    return KMIP_OK;
}

static void on_result(void *arg, const char *operation, enum kmip_result result, const char *reason)
{
    struct connection *connection = arg;
    struct account *account = connection->account;

    if (result == KMIP_AUTHENTICATION_FAILED)
        connection->is_refused = account->was_denied = true;

    kmip_metrics_count(&connection->listener->metrics, account->name, operation, result);
    if (result != KMIP_OK)
        km_log_limited(&account->log, KM_LOG_WARN, "KMIP client '%s' at %s: %s: %s", account->name,
                       connection->peer, operation, reason);
}

/* Returns false if the connection must be closed. */
static bool respond(struct connection *connection, ProtobufCBinaryData request)
{
    struct ttlv_writer out = {.data = malloc(KMIP_RESPONSE_MAX), .size = KMIP_RESPONSE_MAX};
    struct kmip_caller caller = {
        .login = connection->listener->login,
        .name_space = connection->name_space,
        .refusal = KMIP_GENERAL_FAILURE,
        .on_result = on_result,
        .arg = connection,
    };

    if (!out.data)
        return false;

    connection->deadline_ms = NO_DEADLINE; /* requests to the cluster have their own */

    if (begin_turn(connection)) {
        caller.refusal = confirm(connection, &caller.refusal_error);
        kmip_answer(&caller, request, &out);
        end_turn(connection);
    } else {
        km_error_set(&caller.refusal_error, "%d of its messages are still in progress", TURNS_MAX);
        kmip_answer(&caller, request, &out);
    }

    /* libkmip fails unless the response is one TLS record, so write it at once. */
    connection->deadline_ms = km_now_ms() + TRANSFER_MS;
    bool is_sent = SSL_write(connection->ssl, out.data, (int)out.len) > 0;

    km_wipe(out.data, out.len);
    free(out.data);
    return is_sent && !connection->is_refused && caller.refusal != KMIP_AUTHENTICATION_FAILED;
}

static bool receive(SSL *ssl, uint8_t *data, size_t len)
{
    for (size_t n = 0; len > 0; data += n, len -= n)
        if (SSL_read_ex(ssl, data, len, &n) != 1)
            return false;
    return true;
}

/* Returns false if the connection must be closed. */
static bool serve_message(struct connection *connection)
{
    struct pollfd peer = {.fd = connection->fd, .events = POLLIN};
    uint8_t request[KMIP_REQUEST_MAX];

    /* A request's time runs from the first byte of its first TLS record. */
    connection->deadline_ms = km_now_ms() + IDLE_MS;
    while (!SSL_has_pending(connection->ssl) && poll(&peer, 1, -1 /* no timeout */) < 0)
        continue;

    connection->deadline_ms = km_now_ms() + TRANSFER_MS;
    if (connection->listener->is_stopping || !receive(connection->ssl, request, TTLV_HEADER_LEN))
        return false;

    uint64_t len = ttlv_total_len(request);
    if (len > sizeof(request)) {
        on_result(connection, "Other", KMIP_INVALID_MESSAGE,
                  "the request is too long, or is not in KMIP's binary encoding (TTLV)");
        return false;
    }

    bool is_served = receive(connection->ssl, request + TTLV_HEADER_LEN, len - TTLV_HEADER_LEN) &&
                     respond(connection, km_bytes(request, len));

    km_wipe(request, len);
    return is_served;
}

/* --- the connection's thread --- */

/* Sets connection->account if it succeeds. */
static void authenticate(struct connection *connection)
{
    struct kmip_listener *listener = connection->listener;
    struct km_error error = {0};

    enum km_err err = kmip_tls_accept(connection->ssl, connection->entry.source, &error);
    X509 *certificate = SSL_get0_peer_certificate(connection->ssl);

    if (!err && !kmip_client_of(certificate, &connection->client))
        err = km_fail(&error, KM_ERR_TLS, "its certificate is not from `keymoot kmip issue`");

    pthread_mutex_lock(&listener->lock);
    bool is_open = !connection->is_closed;
    if (is_open && !err) {
        connection->account = account_of(listener, certificate, &connection->client);
        move_to(connection, &listener->unconfirmed);
    }

    pthread_mutex_unlock(&listener->lock);

    if (is_open && err == KM_ERR_TLS) {
        KM_LOG_LIMITED(KM_LOG_WARN, "TLS handshake with %s failed: %s", connection->peer,
                       KM_ERROR_TEXT(&error));
        listener->metrics.n_failed_handshakes++;
    }
}

static void *run_connection(void *arg)
{
    struct connection *connection = arg;

    authenticate(connection);
    if (connection->account) {
        connection->client.message.address = km_bytes(&connection->host, KM_ADDRESS_LEN);
        login_act_for(&connection->client.message);

        while (serve_message(connection))
            continue;
        (void)SSL_shutdown(connection->ssl);
    }

    pthread_mutex_lock(&connection->listener->lock);
    connection->is_closed = true;
    km_admission_remove(connection->admission, &connection->entry);
    pthread_mutex_unlock(&connection->listener->lock);

    (void)shutdown(connection->fd, SHUT_WR);
    connection->has_ended = true;
    return NULL;
}

/* --- the listener's thread --- */

static void free_connection(struct connection *connection)
{
    SSL_free(connection->ssl);
    close(connection->fd);
    connection->listener->metrics.n_connections--;
    free(connection);
}

/* Returns 0 or an errno value. */
static int accept_connection(struct kmip_listener *listener)
{
    struct sockaddr_storage storage = {0};
    struct sockaddr *peer = (struct sockaddr *)&storage;
    socklen_t len = sizeof(storage);
    int status = ENOMEM;

    int fd = accept4(listener->fd, peer, &len, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (fd < 0)
        return errno;

    (void)setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    (void)setsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &(int){KEEPALIVE_IDLE_S}, sizeof(int));
    (void)setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &(int){1}, sizeof(int));

    struct connection *connection = km_calloc(1, sizeof(*connection));

    connection->listener = listener;
    connection->fd = fd;
    connection->ssl = SSL_new(listener->tls);
    connection->entry.source = km_remote_source_of(peer);
    connection->deadline_ms = km_now_ms() + TRANSFER_MS;
    km_remote_address_format(peer, connection->peer);
    connection->host = km_remote_host_of(peer);
    listener->metrics.n_connections++;

    pthread_mutex_lock(&listener->lock);
    if (connection->ssl && SSL_set_fd(connection->ssl, fd) == 1 &&
        pthread_create(&connection->thread, NULL, run_connection, connection) == 0) {
        connection->next = listener->connections;
        listener->connections = connection;
        connection->admission = &listener->unconfirmed;
        (void)km_admission_add(connection->admission, &connection->entry);
        status = 0;
    } else {
        free_connection(connection);
    }

    pthread_mutex_unlock(&listener->lock);
    return status;
}

static void check_connections(struct kmip_listener *listener)
{
    const int64_t now_ms = km_now_ms();

    pthread_mutex_lock(&listener->lock);
    for (struct connection **link = &listener->connections; *link;) {
        struct connection *connection = *link;

        if (now_ms >= connection->deadline_ms)
            drop(connection, "it was too slow, or idle for too long");
        if (listener->is_stopping)
            (void)shutdown(connection->fd, SHUT_RD);

        if (connection->has_ended) {
            *link = connection->next;
            pthread_join(connection->thread, NULL);
            free_connection(connection);
        } else {
            link = &connection->next;
        }
    }

    pthread_mutex_unlock(&listener->lock);
}

static const X509_NAME *issuer_of(const SSL_CTX *tls)
{
    return X509_get_issuer_name(SSL_CTX_get0_certificate(tls));
}

/* Open connections keep their references to the previous context. */
static enum km_err update_certificate(struct kmip_listener *listener, struct km_error *error)
{
    const uint64_t stamp = km_file_stamp(listener->certificate_file);
    SSL_CTX *previous = listener->tls;

    if (previous && stamp == listener->certificate_stamp)
        return KM_OK;

    listener->certificate_stamp = stamp;
    if (kmip_tls_load(listener->certificate_file, &listener->tls, error) != KM_OK)
        return KM_ERR_TLS;

    /* Only warn, because operators change the CA on purpose when a gateway's key is stolen. */
    if (previous && X509_NAME_cmp(issuer_of(previous), issuer_of(listener->tls)) != 0)
        km_log(KM_LOG_WARN,
               "the new %s is from another CA, and only that CA's clients can connect" KM_REMEDY
               "if this is a mistake, issue it again with the --ca-dir of your clients' CA",
               listener->certificate_file);

    SSL_CTX_free(previous);
    listener->metrics.certificate_end_s =
        km_validity_of(SSL_CTX_get0_certificate(listener->tls)).end_s;
    return KM_OK;
}

static void *run_listener(void *arg)
{
    struct kmip_listener *listener = arg;
    struct pollfd incoming = {.fd = listener->fd, .events = POLLIN};
    struct km_error error = {0};

    while (!listener->is_stopping || listener->connections) {
        int status = EAGAIN;

        (void)poll(&incoming, 1, TICK_MS);
        check_connections(listener);
        if (update_certificate(listener, &error) != KM_OK)
            km_log(KM_LOG_WARN, "keeping the previous KMIP certificate: %s", KM_ERROR_TEXT(&error));

        /* One share each for confirmed, unconfirmed, and dropped but unfinished connections. */
        if (!listener->is_stopping &&
            listener->metrics.n_connections < 3 * listener->connections_max)
            status = accept_connection(listener);

        if (status != 0 && status != EAGAIN && !listener->is_stopping)
            KM_LOG_LIMITED(KM_LOG_WARN, "cannot accept a KMIP connection: %s", strerror(status));
        if (status != 0 && incoming.revents)
            usleep(ACCEPT_PAUSE_US); /* the socket stays readable */
    }

    return NULL;
}

/* --- opening and closing --- */

/* Leaves most descriptors for the connections to the cluster and for the agent's other services. */
static unsigned choose_connections_max(void)
{
    struct rlimit files = {0};

    (void)getrlimit(RLIMIT_NOFILE, &files);
    if (setrlimit(RLIMIT_NOFILE, &(struct rlimit){files.rlim_max, files.rlim_max}) == 0)
        files.rlim_cur = files.rlim_max;
    return (unsigned)MIN(files.rlim_cur / 8, CONNECTIONS_MAX);
}

static enum cli_exit start(struct kmip_listener *listener, struct kmip_settings *settings)
{
    struct km_error error = {0};

    if (update_certificate(listener, &error) != KM_OK)
        return KM_LOG_REASON(CLI_CONF, &error);

    /* An IPv6 socket also accepts IPv4, but the kernel may lack IPv6. */
    if (!settings->address)
        settings->address =
            km_file_exists("/proc/self/net/if_inet6") ? "[::]:" KMIP_PORT : "0.0.0.0:" KMIP_PORT;

    listener->fd = km_tcp_listen(settings->address, &error);
    if (listener->fd < 0)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot listen on %s" KM_REMEDY "choose another --kmip-listen",
                              KM_ERROR_TEXT(&error));

    if (settings->metrics_address &&
        km_http_open(settings->metrics_address, NULL /* tls */, NULL /* data_dir */,
                     kmip_metrics_pages, &listener->metrics, &listener->http, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot listen on %s" KM_REMEDY "choose another --kmip-metrics",
                              KM_ERROR_TEXT(&error));

    if (pthread_create(&listener->thread, NULL, run_listener, listener) != 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot start a thread");
    return CLI_OK;
}

static void free_listener(struct kmip_listener *listener)
{
    km_http_close(listener->http);
    kmip_metrics_fini(&listener->metrics);

    while (listener->accounts) {
        struct account *account = listener->accounts;

        listener->accounts = account->next;
        X509_free(account->certificate);
        km_log_limiter_fini(&account->log);
        pthread_cond_destroy(&account->turn_ended);
        free(account);
    }

    km_closep(&listener->fd);
    SSL_CTX_free(listener->tls);
    km_admission_fini(&listener->unconfirmed);
    km_admission_fini(&listener->confirmed);
    pthread_mutex_destroy(&listener->lock);
    free(listener);
}

enum cli_exit kmip_listener_open(struct login *login, struct kmip_settings *settings,
                                 struct kmip_listener **ret)
{
    struct kmip_listener *listener = km_calloc(1, sizeof(*listener));
    const unsigned max = choose_connections_max();

    listener->login = login;
    listener->certificate_file = settings->certificate_file;
    listener->fd = -1;
    listener->connections_max = max;
    pthread_mutex_init(&listener->lock, NULL);
    pthread_mutex_init(&listener->metrics.lock, NULL);

    /* One address may use all free places, because the clients may be behind one proxy. */
    km_admission_init(&listener->unconfirmed, max, max, evict);
    km_admission_init(&listener->confirmed, max, max / CLIENT_SHARE, evict);

    enum cli_exit code = start(listener, settings);
    if (code == CLI_OK)
        *ret = listener;
    else
        free_listener(listener);
    return code;
}

void kmip_listener_set_available(struct kmip_listener *listener, bool is_available)
{
    listener->metrics.is_cluster_available = is_available;
}

void kmip_listener_close(struct kmip_listener *listener)
{
    if (!listener)
        return;

    listener->is_stopping = true;
    (void)shutdown(listener->fd, SHUT_RDWR);
    pthread_join(listener->thread, NULL);
    free_listener(listener);
}
