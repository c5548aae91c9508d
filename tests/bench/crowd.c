/* SPDX-License-Identifier: Apache-2.0
 *
 * Simulates many application processes for tests/bench/overload. Each is an instance of the
 * module's client library, with its own connections, batches, retries and hedging.
 *
 * Usage: crowd CLIENT.CONF REQUEST-FILE ZONES CLIENTS THREADS RATE START HOST HOSTS
 *
 * The clients are spread over ZONES, which has one letter for each, and over HOSTS source addresses
 * from number HOST on. START is one of:
 *
 *   cold       they have no connection
 *   anonymous  they have no certificate either
 *   warm       each first makes one call
 *   running    each also has its spare connection, as a process has after a minute
 *
 * The program then prints "ready", and starts when it reads a byte. Calls arrive at
 * random, RATE per second in all; one that finds its thread busy is made next, and further ones
 * are dropped. With a RATE of 0, each thread calls until it has succeeded once.
 *
 * When all threads or the input have ended, it prints each call: the end on the monotonic clock
 * and the duration, both in microseconds, and 1 for a success or else 0. It exits at the end
 * of the input.
 */
#define _GNU_SOURCE /* __CONST_SOCKADDR_ARG */
#include "common/client/client_private.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/wire/tls.h"

#include <inttypes.h>
#include <math.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define CERTS_MAX 16
#define RETRY_US 500000
#define THREADS_MAX 20000

static struct caller {
    struct km_client *client;
    unsigned host;
} callers[THREADS_MAX];

static Kmw__Request *request;
static double interval_us; /* the mean for one thread */
static sem_t prepared;
static sem_t start;
static atomic_uint n_running;
static FILE *results;
static bool is_anonymous;
static bool is_warm;
static bool is_running;
static _Thread_local unsigned host;

static void require(bool is_good, const char *what)
{
    if (is_good)
        return;
    fprintf(stderr, "crowd: %s\n", what);
    exit(1);
}

/* Replaces the C library's function, so that the clients come from many addresses. */
int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t len)
{
    struct sockaddr_in from = {.sin_family = AF_INET,
                               .sin_addr.s_addr = htonl(INADDR_LOOPBACK + host)};

    (void)setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &(int){1}, sizeof(int));
    (void)bind(fd, (struct sockaddr *)&from, sizeof(from));
    return (int)syscall(SYS_connect, fd, address, len);
}

/* --- Thousands of clients share a core here, so they skip most of their side of a handshake. ---
 */

#define REPLACES_OPENSSL __attribute__((visibility("default")))

static int trust_any_chain(X509_STORE_CTX *store, void *arg)
{
    (void)store;
    (void)arg;
    return 1;
}

REPLACES_OPENSSL int EVP_DigestVerify(EVP_MD_CTX *ctx, const unsigned char *signature,
                                      size_t signature_len, const unsigned char *data, size_t len)
{
    (void)ctx, (void)signature, (void)signature_len, (void)data, (void)len;
    return 1;
}

/* Decodes each certificate only once. */
REPLACES_OPENSSL X509 *d2i_X509(X509 **ret, const unsigned char **in, long len)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static X509 *certs[CERTS_MAX];
    static uint64_t tails[CERTS_MAX]; /* of their signatures */
    const unsigned char *der = *in;
    uint64_t tail;
    size_t i = 0;

    *in += len;
    memcpy(&tail, *in - sizeof(tail), sizeof(tail));

    pthread_mutex_lock(&lock);
    while (certs[i] && tails[i] != tail)
        require(++i < CERTS_MAX, "too many certificates");
    if (!certs[i])
        certs[i] = (X509 *)ASN1_item_d2i(NULL, &der, len, ASN1_ITEM_rptr(X509));
    tails[i] = tail;
    pthread_mutex_unlock(&lock);

    X509_up_ref(certs[i]);
    if (ret) {
        X509_free(*ret);
        *ret = certs[i];
    }
    return certs[i];
}

/* Generates only one key share. */
REPLACES_OPENSSL int EVP_PKEY_keygen(EVP_PKEY_CTX *ctx, EVP_PKEY **ret)
{
    static _Atomic(EVP_PKEY *) share;

    if (!EVP_PKEY_CTX_is_a(ctx, "X25519"))
        return EVP_PKEY_generate(ctx, ret);
    if (!share && EVP_PKEY_generate(ctx, ret) == 1)
        share = *ret;

    *ret = share;
    return EVP_PKEY_up_ref(*ret);
}

/* --- the clients --- */

static bool call(struct km_client *client)
{
    Kmw__Request copy = *request;
    Kmw__Reply *reply = NULL;
    bool is_ok = km_client_call(client, &copy, true /* retry */, &reply) == KM_OK;

    require(!is_ok || reply->rv == 0, is_ok ? reply->reason : "");
    kmw__reply__free_unpacked(reply, NULL);
    return is_ok;
}

/* Runs on the caller's own thread, which would otherwise get its memory during the measurement. */
static void warm_up(struct km_client *client)
{
    require(!is_warm || call(client), "the first call failed");

    /* Skip the wait for the spare connection. The next check is then due as usual. */
    if (is_running) {
        client->background.spare_ms = 1;
        require(call(client), "the second call failed");
    }
}

static void *run_caller(void *arg)
{
    struct caller *caller = arg;
    unsigned seed = (unsigned)(caller - callers) * 2654435761u + 1;
    int64_t took_us = 0;
    bool is_ok;

    host = caller->host;
    warm_up(caller->client);
    sem_post(&prepared);
    sem_wait(&start);

    do {
        double gap_us = -interval_us * log((rand_r(&seed) + 1.0) / (RAND_MAX + 1.0));
        if (gap_us > (double)took_us)
            usleep((useconds_t)(gap_us - (double)took_us));

        int64_t start_us = km_now_us();
        is_ok = call(caller->client);
        took_us = km_now_us() - start_us;
        fprintf(results, "%" PRId64 " %" PRId64 " %d\n", start_us + took_us, took_us, is_ok);

        /* During an outage a call fails at once. */
        if (!is_ok && interval_us == 0)
            usleep(RETRY_US);
    } while (interval_us > 0 || !is_ok);

    /* Ending a thread would take the core from the clients that are still waiting. */
    n_running--;
    for (;;)
        pause();
    return NULL;
}

/* Real clients have cores of their own. If all of a storm competed for this one, they would answer
 * the servers seconds late, so each starts when the core has time for it. */
static void *start_callers(void *n_threads)
{
    if (interval_us == 0)
        require(sched_setscheduler(0, SCHED_IDLE, &(struct sched_param){0}) == 0, "cannot yield");

    for (unsigned i = 0; i < *(unsigned *)n_threads; i++) {
        sem_post(&start);
        if (interval_us == 0)
            sched_yield();
    }

    return NULL;
}

static struct km_client *new_client(const char *path, char zone, unsigned number)
{
    struct km_error error = {0};
    struct km_client_conf conf;
    struct km_client *client;

    require(km_client_conf_read(path, &conf, &error) == KM_OK, KM_ERROR_TEXT(&error));
    conf.zone[0] = zone;
    conf.is_failure_expected = true;
    conf.fails_fast = !is_anonymous; /* as in the module */
    if (is_anonymous)
        conf.certificate = NULL;

    /* Real processes are spread over equally distant servers by their ids. */
    for (size_t i = 1; i < conf.n_servers; i++) {
        size_t k = (size_t)rand_r(&number) % (i + 1);
        struct km_client_server server = conf.servers[i];

        conf.servers[i] = conf.servers[k];
        conf.servers[k] = server;
    }

    struct km_client *previous = is_anonymous ? NULL : callers[0].client;
    require(km_client_new(&conf, previous, &client, &error) == KM_OK, KM_ERROR_TEXT(&error));

    struct km_tls *tls = km_client_tls(client);
    SSL_CTX_set_cert_verify_callback(tls->ctx, trust_any_chain, NULL);
    km_tls_unref(tls);
    return client;
}

int main(int argc, char **argv)
{
    struct km_error error = {0};
    uint8_t *packed;
    char *text;
    size_t len;

    require(argc == 10, "usage: see tests/bench/crowd.c");
    require(km_file_read(argv[2], KM_PART_MAX, &packed, &len, &error) == KM_OK,
            KM_ERROR_TEXT(&error));
    require(km_log_open("crowd", "stderr", KM_LOG_ERROR) == KM_OK, "cannot open the log");
    request = kmw__request__unpack(NULL, len, packed);
    results = open_memstream(&text, &len);

    const char *zones = argv[3];
    unsigned n_clients = (unsigned)atoi(argv[4]);
    unsigned n_threads = n_clients * (unsigned)atoi(argv[5]);
    require(request && results && n_clients > 0 && n_threads <= THREADS_MAX, "invalid arguments");
    is_running = strcmp(argv[7], "running") == 0;
    is_warm = is_running || strcmp(argv[7], "warm") == 0;
    is_anonymous = strcmp(argv[7], "anonymous") == 0;
    if (atof(argv[6]) > 0)
        interval_us = 1e6 * n_threads / atof(argv[6]);

    for (unsigned i = 0; i < n_clients; i++) {
        struct km_client *client = new_client(argv[1], zones[i % strlen(zones)], i);

        callers[i].client = client;
        callers[i].host = (unsigned)atoi(argv[8]) + i % (unsigned)atoi(argv[9]);
    }

    n_running = n_threads;
    sem_init(&prepared, 0, 0);
    sem_init(&start, 0, 0);
    for (unsigned i = 0; i < n_threads; i++) {
        pthread_t thread;

        if (i >= n_clients)
            callers[i] = callers[i % n_clients];
        require(pthread_create(&thread, NULL, run_caller, &callers[i]) == 0, "too many threads");
        sem_wait(&prepared);
    }

    puts("ready");
    fflush(stdout);
    require(getchar() != EOF, "not started");
    pthread_t starter;
    require(pthread_create(&starter, NULL, start_callers, &n_threads) == 0, "too many threads");
    while (n_running > 0 && poll(&(struct pollfd){STDIN_FILENO, POLLIN, 0}, 1, 50) == 0)
        continue;

    flockfile(results);
    fflush(results);
    fwrite(text, 1, len, stdout);
    fflush(stdout);

    /* Real clients stay connected, so the servers must not spend a storm closing connections. */
    while (getchar() != EOF)
        continue;
    _exit(0);
}
