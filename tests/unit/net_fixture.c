/* SPDX-License-Identifier: Apache-2.0
 *
 * See net_fixture.h. Requests run on the listener's I/O threads; a delayed reply has its own
 * thread.
 */
#include "tests/unit/net_fixture.h"

#include "common/util/clock.h"
#include "common/wire/streaming.h"
#include "tests/support/sp_exchange.h"

#include <arpa/inet.h>
#include <assert.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

struct net_fixture net_fixture;

int net_fixture_setup(void **state)
{
    (void)state;
    pki_init(&net_fixture.pki);
    pki_init(&net_fixture.foreign);
    pki_issue(&net_fixture.pki, "a", "spiffe://c1/server/a", 10);
    pki_issue(&net_fixture.pki, "b", "spiffe://c1/server/b", 10);
    pki_issue(&net_fixture.pki, "c", "spiffe://c1/server/c", 10);
    pki_issue(&net_fixture.pki, "app", "spiffe://c1/client/app", 10);
    pki_issue(&net_fixture.pki, "old", "spiffe://c1/client/old", -1);
    pki_issue(&net_fixture.foreign, "foreign", "spiffe://c1/client/app", 10);
    return 0;
}

int net_fixture_teardown(void **state)
{
    (void)state;
    pki_fini(&net_fixture.pki);
    pki_fini(&net_fixture.foreign);
    return 0;
}

static struct sockaddr_in loopback(int port)
{
    return (struct sockaddr_in){.sin_family = AF_INET,
                                .sin_port = htons((uint16_t)port),
                                .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

int net_free_port(void)
{
    struct sockaddr_in addr = loopback(0);
    socklen_t len = sizeof(addr);
    int fd = socket(AF_INET, SOCK_STREAM, 0);

    assert(bind(fd, (struct sockaddr *)&addr, sizeof(addr)) == 0);
    assert(getsockname(fd, (struct sockaddr *)&addr, &len) == 0);

    /* The socket stays bound, which keeps the port from being assigned again. */
    assert(setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)) == 0);
    return ntohs(addr.sin_port);
}

/* --- server */

struct delayed_reply {
    struct net_server *server;
    struct km_client_request *request;
    uint8_t *data;
    size_t len;
};

static uint8_t *answer(struct net_server *server, const uint8_t *data, size_t len, int verdict,
                       size_t *ret_len);

/* Replies to each request of a batch. */
static void answer_all(struct net_server *server, const Kmw__Batch *in, Kmw__Batch *out)
{
    out->n_messages = in->n_messages;
    out->messages = calloc(in->n_messages, sizeof(out->messages[0]));

    for (size_t i = 0; i < in->n_messages; i++) {
        bool is_refused = i + 1 == in->n_messages && atomic_load(&server->refuses_last_in_batch);
        out->messages[i].data =
            answer(server, in->messages[i].data, in->messages[i].len,
                   is_refused ? KMW__REPLY__VERDICT__BUSY : KMW__REPLY__VERDICT__ANSWER,
                   &out->messages[i].len);
    }

    atomic_fetch_add(&server->n_batched, (int)in->n_messages);
}

static bool lacks_key(struct net_server *server, const Kmw__Request *request)
{
    const Kmw__Key *key = request->op_case == KMW__REQUEST__OP_USE ? request->use->key : NULL;

    return server->missing_key && key && key->id.len > 0 && key->id.data[0] == server->missing_key;
}

/* Returns the packed reply, which the caller frees. */
static uint8_t *answer(struct net_server *server, const uint8_t *data, size_t len, int verdict,
                       size_t *ret_len)
{
    Kmw__Request *in = kmw__request__unpack(NULL, len, data);
    Kmw__Reply out = KMW__REPLY__INIT;
    Kmw__RandomReply random = KMW__RANDOM_REPLY__INIT;
    Kmw__CryptoReply use = KMW__CRYPTO_REPLY__INIT;
    Kmw__Batch batch = KMW__BATCH__INIT;
    Kmw__ServerListReply list = KMW__SERVER_LIST_REPLY__INIT;
    Kmw__Server itself = KMW__SERVER__INIT;
    Kmw__Server *members[] = {&itself};
    uint8_t *bytes = NULL;

    out.version = KM_WIRE_VERSION;
    out.verdict = (Kmw__Reply__Verdict)verdict;
    if ((server->has_no_lease || server->has_no_leader) && in &&
        in->op_case != KMW__REQUEST__OP_SERVER_LIST)
        out.verdict = KMW__REPLY__VERDICT__RETRY_OTHER;
    out.lacks_hsm = atomic_load(&server->lacks_hsm);
    out.slow_ms = (uint32_t)server->slow_ms;
    out.index = server->index;
    out.reason = (char *)(uintptr_t)"as the test wants it";
    if (in != NULL && in->op_case == KMW__REQUEST__OP_RANDOM) {
        bytes = malloc(in->random->len);
        memset(bytes, 0x5a, in->random->len);
        random.data = (ProtobufCBinaryData){in->random->len, bytes};
        out.result_case = KMW__REPLY__RESULT_RANDOM;
        out.random = &random;
    } else if (in != NULL && in->op_case == KMW__REQUEST__OP_SERVER_LIST) {
        itself.name = server->name;
        list.servers = members;
        list.n_servers = !server->has_no_lease;
        list.offers_endorsements = true;
        out.result_case = KMW__REPLY__RESULT_SERVER_LIST;
        out.server_list = &list;
    } else if (in != NULL && lacks_key(server, in)) {
        out.verdict = KMW__REPLY__VERDICT__RETRY_OTHER;
        out.lacks_key = true;
    } else if (in != NULL && in->op_case == KMW__REQUEST__OP_USE) {
        use.data = in->use->data;
        out.result_case = KMW__REPLY__RESULT_USE;
        out.use = &use;
        out.concurrency = (uint32_t)atomic_load(&server->concurrency);
    } else if (in != NULL && in->op_case == KMW__REQUEST__OP_BATCH && server->refuses_batches) {
        out.verdict = KMW__REPLY__VERDICT__BUSY;
        atomic_fetch_add(&server->n_batched, (int)in->batch->n_messages);
    } else if (in != NULL && in->op_case == KMW__REQUEST__OP_BATCH &&
               !atomic_load(&server->is_old)) {
        answer_all(server, in->batch, &batch);
        out.result_case = KMW__REPLY__RESULT_BATCH;
        out.batch = &batch;
    }

    *ret_len = kmw__reply__get_packed_size(&out);
    uint8_t *packed = malloc(*ret_len);
    kmw__reply__pack(&out, packed);

    for (size_t i = 0; i < batch.n_messages; i++)
        free(batch.messages[i].data);
    free(batch.messages);
    free(bytes);
    if (in != NULL)
        kmw__request__free_unpacked(in, NULL);
    return packed;
}

static void reply_to(struct net_server *server, struct km_client_request *request,
                     const uint8_t *data, size_t len)
{
    size_t out_len;
    uint8_t *packed = answer(server, data, len, atomic_load(&server->verdict), &out_len);
    km_client_listener_reply(request, packed, out_len);
    free(packed);
}

static void *reply_late(void *arg)
{
    struct delayed_reply *late = arg;

    usleep((useconds_t)atomic_load(&late->server->delay_ms) * 1000);
    while (late->server->holds_replies)
        usleep(1000);
    reply_to(late->server, late->request, late->data, late->len);
    atomic_fetch_sub(&late->server->n_late, 1);
    free(late->data);
    free(late);
    return NULL;
}

/* Protects last_identity. */
static pthread_mutex_t identity_lock = PTHREAD_MUTEX_INITIALIZER;

static void on_request(void *arg, struct km_client_request *request,
                       const struct km_identity *identity, const uint8_t *data, size_t len)
{
    struct net_server *server = arg;

    pthread_mutex_lock(&identity_lock);
    strcpy(server->last_identity, identity->uri);
    pthread_mutex_unlock(&identity_lock);

    char name[16] = "";
    prctl(PR_GET_NAME, name);
    server->n_own_calls += strcmp(name, "km-client-io") == 0;

    int n_earlier = atomic_fetch_add(&server->n_calls, 1);
    while (n_earlier < server->n_blocking)
        usleep(1000);

    bool is_held = server->holds_replies && n_earlier >= server->n_before_hold;
    if (atomic_load(&server->delay_ms) == 0 && !is_held) {
        reply_to(server, request, data, len);
        return;
    }

    struct delayed_reply *late = malloc(sizeof(*late));
    pthread_t thread;
    *late = (struct delayed_reply){server, request, malloc(len), len};
    memcpy(late->data, data, len);
    atomic_fetch_add(&server->n_late, 1);
    pthread_create(&thread, NULL, reply_late, late);
    pthread_detach(thread);
}

static enum km_err check_issuer(void *arg, X509 *cert)
{
    const struct net_server *server = arg;

    return !cert && server->admits_anonymous ? KM_OK : KM_ERR_IDENTITY;
}

static void start_server(struct net_server *server, const char *name, const char *host, int port,
                         unsigned connections_max, size_t buffer_bytes_max)
{
    char address[64];
    struct km_error error = {0};

    memset(server, 0, sizeof(*server));
    snprintf(address, sizeof(address), "%s:%d", host, port);
    snprintf(server->host, sizeof(server->host), "%s", host);
    snprintf(server->name, sizeof(server->name), "%s", name);
    server->port = port;
    server->index = 42;

    struct km_client_listener_conf conf = {
        .address = address,
        .handshake_ms = WAIT_TIMEOUT_MS,
        .connections_max = connections_max,
        .buffer_bytes_max = buffer_bytes_max,
        .check_issuer = check_issuer,
    };
    struct km_tls *tls = pki_tls(&net_fixture.pki, name, &net_fixture.pki, true);
    enum km_err err =
        km_client_listener_open(&conf, tls, on_request, server, &server->listener, &error);

    if (err != KM_OK)
        fprintf(stderr, "%s\n", KM_ERROR_TEXT(&error));
    assert(err == KM_OK);
    km_tls_unref(tls);
}

void net_server_start(struct net_server *server, const char *name, int port)
{
    net_server_start_at(server, name, "127.0.0.1", port);
}

void net_server_start_at(struct net_server *server, const char *name, const char *host, int port)
{
    start_server(server, name, host, port, 2000, KM_CLIENT_BUFFER_BYTES);
}

void net_server_start_limited(struct net_server *server, const char *name, int port,
                              unsigned connections_max, size_t buffer_bytes_max)
{
    start_server(server, name, "127.0.0.1", port, connections_max, buffer_bytes_max);
}

void net_server_stop(struct net_server *server)
{
    km_client_listener_close(server->listener);
    server->listener = NULL;
    server->holds_replies = false;

    while (atomic_load(&server->n_late) > 0) /* their replies are discarded */
        usleep(1000);
}

void net_assert_identity(struct net_server *server, const char *uri)
{
    pthread_mutex_lock(&identity_lock);
    bool is_same = strcmp(server->last_identity, uri) == 0;
    pthread_mutex_unlock(&identity_lock);
    if (!is_same)
        fprintf(stderr, "the last request came from %s, not %s\n", server->last_identity, uri);
    assert(is_same);
}

int net_start_stopped(struct net_server *server, const char *name)
{
    struct sockaddr_in addr = loopback(net_free_port());
    int fd = socket(AF_INET, SOCK_STREAM, 0);

    assert(setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)) == 0);
    assert(bind(fd, (struct sockaddr *)&addr, sizeof(addr)) == 0);
    assert(listen(fd, 100) == 0);
    memset(server, 0, sizeof(*server));
    strcpy(server->name, name);
    server->port = ntohs(addr.sin_port);
    return fd;
}

bool net_is_dialed(int listener, int within_ms)
{
    struct pollfd pending = {.fd = listener, .events = POLLIN};

    return poll(&pending, 1, within_ms) == 1;
}

void net_wait_for_connection(int listener)
{
    assert(net_is_dialed(listener, WAIT_TIMEOUT_MS));
}

void net_wait_for_client_hello(int fd)
{
    uint8_t received[KM_SP_GREETING_LEN + KM_SP_LENGTH_LEN];

    assert(recv(fd, received, sizeof(received), MSG_WAITALL) == sizeof(received));
}

void net_drop_handshake(int listener)
{
    uint8_t ignored[1024];
    int fd = accept(listener, NULL, NULL);

    assert(shutdown(fd, SHUT_WR) == 0);
    while (recv(fd, ignored, sizeof(ignored), 0) > 0)
        continue;
    close(fd);
}

void net_start_three(struct net_server servers[3])
{
    static const char *const names[] = {"a", "b", "c"};
    for (int i = 0; i < 3; i++)
        net_server_start(&servers[i], names[i], net_free_port());
}

void net_stop_three(struct net_server servers[3])
{
    for (int i = 0; i < 3; i++)
        net_server_stop(&servers[i]);
}

/* --- client */

struct km_client *net_client(const char *who, struct net_server *servers, size_t n)
{
    return net_client_with_timeout(who, servers, n, WAIT_TIMEOUT_MS);
}

struct km_client *net_client_with_timeout(const char *who, struct net_server *servers, size_t n,
                                          unsigned timeout_ms)
{
    char cert[160];
    char key[160];
    struct km_error error = {0};
    struct pki *pki = strcmp(who, "foreign") == 0 ? &net_fixture.foreign : &net_fixture.pki;
    struct km_client *client = NULL;
    struct km_client_conf conf = {
        .cluster = strdup("c1"),
        .certificate = strdup(pki_path(pki, who, "crt", cert)),
        .key = strdup(pki_path(pki, who, "key", key)),
        .ca = strdup(net_fixture.pki.ca_path),
        .zone = strdup("a"),
        .timeout_ms = timeout_ms,
        .connect_timeout_ms = timeout_ms / 2,
        .attempt_timeout_ms = timeout_ms / 2,
        .n_servers = n,
    };

    for (size_t i = 0; i < n; i++) {
        snprintf(conf.servers[i].name, sizeof(conf.servers[i].name), "%s", servers[i].name);
        snprintf(conf.servers[i].zone, sizeof(conf.servers[i].zone), "%s", servers[i].name);
        snprintf(conf.servers[i].address, sizeof(conf.servers[i].address), "%s:%d",
                 servers[i].host[0] != '\0' ? servers[i].host : "127.0.0.1", servers[i].port);
    }

    enum km_err err = km_client_new(&conf, NULL /* previous */, &client, &error);
    if (err != KM_OK)
        fprintf(stderr, "%s\n", KM_ERROR_TEXT(&error));
    assert(err == KM_OK);
    return client;
}

enum km_err net_random(struct km_client *client, size_t len)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Random random = KMW__RANDOM__INIT;
    Kmw__Reply *reply = NULL;

    random.len = (uint32_t)len;
    request.op_case = KMW__REQUEST__OP_RANDOM;
    request.random = &random;

    enum km_err err = km_client_call(client, &request, true, &reply);
    if (err != KM_OK)
        return err;

    assert(reply->result_case == KMW__REPLY__RESULT_RANDOM && reply->random->data.len == len);
    for (size_t i = 0; i < len; i++)
        assert(reply->random->data.data[i] == 0x5a);
    kmw__reply__free_unpacked(reply, NULL);
    return KM_OK;
}

enum km_err net_echo(struct km_client *client, size_t len)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    Kmw__Reply *reply = NULL;
    uint8_t *bytes = malloc(len + 1);

    for (size_t i = 0; i < len; i++)
        bytes[i] = (uint8_t)(i * 7 + i / 251);
    use.data = (ProtobufCBinaryData){len, bytes};
    request.op_case = KMW__REQUEST__OP_USE;
    request.use = &use;

    enum km_err err = km_client_call(client, &request, true, &reply);
    if (err == KM_OK) {
        assert(reply->result_case == KMW__REPLY__RESULT_USE && reply->use->data.len == len);
        assert(memcmp(reply->use->data.data, bytes, len) == 0);
        kmw__reply__free_unpacked(reply, NULL);
    }

    free(bytes);
    return err;
}

/* --- raw connections */

int net_connect(int port, int host)
{
    struct sockaddr_in addr = loopback(port);
    struct sockaddr_in source = loopback(0);
    int fd = socket(AF_INET, SOCK_STREAM, 0);

    source.sin_addr.s_addr = htonl(INADDR_LOOPBACK + (uint32_t)host);
    assert(bind(fd, (struct sockaddr *)&source, sizeof(source)) == 0);
    assert(connect(fd, (struct sockaddr *)&addr, sizeof(addr)) == 0);
    return fd;
}

static void open_raw(struct net_raw *raw, const char *who, const char *server, int port,
                     bool offers_streaming)
{
    struct sockaddr_in addr = loopback(port);
    const uint8_t *in = NULL;
    const uint8_t *out;
    size_t in_len = 0;
    size_t out_len;
    bool is_done = false;
    struct km_error error = {0};
    struct km_tls *tls = NULL;

    if (who)
        tls = pki_tls(&net_fixture.pki, who, &net_fixture.pki, false);
    else
        assert(km_tls_new("c1", NULL, NULL, net_fixture.pki.ca_path, false, &tls, &error) == KM_OK);

    raw->id = 1000;
    assert(km_sp_dial(&raw->sp, (struct sockaddr *)&addr, sizeof(addr)) == KM_OK);

    while (raw->sp.state != KM_SP_OPEN) {
        struct pollfd fd = {raw->sp.fd, km_sp_events(&raw->sp), 0};
        poll(&fd, 1, 1000);
        assert(km_sp_advance(&raw->sp) == KM_OK);
    }

    assert(km_channel_new(tls, server, NULL, &raw->channel) == KM_OK);
    assert(!offers_streaming || km_streaming_offer(raw->channel) == KM_OK);
    km_tls_unref(tls);

    for (;;) {
        assert(km_channel_handshake(raw->channel, in, in_len, &out, &out_len, &is_done) == KM_OK);
        if (is_done)
            break;
        assert(sp_exchange(&raw->sp, out, out_len, KM_FRAME_MAX, km_now_ms() + WAIT_TIMEOUT_MS, &in,
                           &in_len) == KM_OK);
    }
}

void net_raw_open(struct net_raw *raw, const char *who, const char *server, int port)
{
    open_raw(raw, who, server, port, false /* offers_streaming */);
}

void net_raw_open_streaming(struct net_raw *raw, const char *who, const char *server, int port)
{
    open_raw(raw, who, server, port, true /* offers_streaming */);
}

void net_raw_send(struct net_raw *raw, const char *data, size_t len)
{
    const uint8_t *frame;
    size_t frame_len;
    uint8_t head[12] = {0};

    assert(km_channel_seal(raw->channel, (const uint8_t *)data, len, false, &frame, &frame_len) ==
           KM_OK);
    head[6] = (uint8_t)((frame_len + 4) >> 8);
    head[7] = (uint8_t)(frame_len + 4);
    head[8] = 0x80;
    head[11] = (uint8_t)++raw->id;
    assert(send(raw->sp.fd, head, sizeof(head), MSG_NOSIGNAL) == (ssize_t)sizeof(head));
    assert(send(raw->sp.fd, frame, frame_len, MSG_NOSIGNAL) == (ssize_t)frame_len);
}

bool net_raw_is_closed(struct net_raw *raw, int within_ms)
{
    int64_t deadline = km_now_ms() + within_ms;
    uint8_t sink[1000];

    for (;;) {
        struct pollfd fd = {raw->sp.fd, POLLIN, 0};
        int64_t left = deadline - km_now_ms();
        if (left <= 0 || poll(&fd, 1, (int)left) == 0)
            return false;
        if (recv(raw->sp.fd, sink, sizeof(sink), 0) <= 0)
            return true;
    }
}

void net_raw_close(struct net_raw *raw)
{
    km_sp_close(&raw->sp);
    km_channel_free(raw->channel);
}
