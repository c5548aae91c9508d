/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds a new server for each input. The linker's --wrap option (local.mk) replaces the functions
 * that would make a run slow or unrepeatable, so the server's code needs no test hooks.
 */

/* RAND_METHOD is deprecated, but replacing the random generator without it needs a provider. */
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"

#include "tests/fuzz/service_server.h"

#include "common/policy/policy.h"
#include "common/util/clock.h"
#include "server/audit/audit.h"
#include "server/backend/builtin/builtin.h"
#include "server/jobs/jobs_private.h"
#include "server/service/state/state.h"
#include "server/util/thread.h"
#include "tests/fuzz/fuzz.h"
#include "tests/fuzz/service_replica.h"
#include "tests/unit/service_call.h"

#include <errno.h>
#include <openssl/rand.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* Declares __wrap_name and __real_name with the type of `name`, so that a mismatch is an error. */
#define WRAP(name) __typeof__(name) __wrap_##name, __real_##name

static struct {
    struct km_store *store;
    struct km_backend *backend;
    const struct km_backend_ops *builtin_ops;
    struct km_backend_ops failing_ops;
    struct km_audit *audit;
    const char *separation;
    struct km_service *service;
    bool uses_threads;
} server;

static struct snapshot saved;
static uint64_t random_state;

static _Atomic Kmf__Step__Fault current_fault;
static atomic_llong calls_until_fault;
static atomic_uint lease_checks;           /* during the current request */
static _Thread_local bool serves_requests; /* as opposed to running periodic jobs */
static _Thread_local bool is_exempt;       /* from faults */

static ProtobufCBinaryData reply;
static sem_t has_reply;

/* --- time, randomness, threads and I/O --- */

WRAP(km_utc_ms);
uint64_t __wrap_km_utc_ms(void)
{
    return replica_utc_ms();
}

/* Stands still in the far future: no deadline passes, and periodic jobs sleep. */
WRAP(km_now_ms);
int64_t __wrap_km_now_ms(void)
{
    return INT64_C(1) << 40;
}

/* What the replica has not done at once it will not do during this request, so waits time out. */
WRAP(pthread_cond_timedwait);
int __wrap_pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex,
                                  const struct timespec *deadline)
{
    return serves_requests ? ETIMEDOUT : __real_pthread_cond_timedwait(condition, mutex, deadline);
}

/* A request that polls does not sleep. Its clock advances instead. */
static _Thread_local int64_t skipped_us;

WRAP(usleep);
int __wrap_usleep(useconds_t us)
{
    if (!serves_requests)
        return __real_usleep(us);

    skipped_us += us;
    return 0;
}

WRAP(km_boot_ms);
int64_t __wrap_km_boot_ms(void)
{
    return __real_km_boot_ms() + skipped_us / 1000;
}

static int random_bytes(unsigned char *ret, int len)
{
    for (int i = 0; i < len; i++)
        ret[i] = (uint8_t)fuzz_random(&random_state);
    return 1;
}

/* RSA key generation takes as long as a hundred inputs, so it works only for the initial state. */
WRAP(EVP_PKEY_generate);
int __wrap_EVP_PKEY_generate(EVP_PKEY_CTX *context, EVP_PKEY **ret)
{
    if (saved.data && EVP_PKEY_CTX_is_a(context, "RSA"))
        return 0;
    return __real_EVP_PKEY_generate(context, ret);
}

/* service_call needs no threads, and starting them costs more than most requests. */
WRAP(km_thread_start);
bool __wrap_km_thread_start(pthread_t *ret, const pthread_attr_t *attributes, const char *name,
                            void *(*run)(void *), void *arg)
{
    if (!server.store || server.uses_threads)
        return __real_km_thread_start(ret, attributes, name, run, arg);

    *ret = pthread_self();
    return true;
}

WRAP(pthread_join);
int __wrap_pthread_join(pthread_t thread, void **ret)
{
    return pthread_equal(thread, pthread_self()) ? 0 : __real_pthread_join(thread, ret);
}

WRAP(fsync);
int __wrap_fsync(int fd)
{
    (void)fd;
    return 0;
}

WRAP(km_client_listener_reply);
void __wrap_km_client_listener_reply(struct km_client_request *request, const uint8_t *data,
                                     size_t len)
{
    (void)request;
    current_fault = KMF__STEP__FAULT__NONE;
    reply = (ProtobufCBinaryData){len, fuzz_copy(data, len)};
    sem_post(&has_reply);
}

/* --- faults --- */

bool server_has_fault(Kmf__Step__Fault fault)
{
    if (fault != current_fault || is_exempt || replica_is_running())
        return false;

    /* A single allocation fails, so that an ignored failure has consequences. Other faults last. */
    long long remaining = calls_until_fault--;
    return fault == KMF__STEP__FAULT__NO_MEMORY ? remaining == 0 : remaining <= 0;
}

WRAP(km_replica_has_lease);
bool __wrap_km_replica_has_lease(const struct km_replica *replica)
{
    serves_requests = true;

    /* Commit what an earlier step left stalled, so that the state changes in mid-request. */
    if (lease_checks++ > 0 && current_fault != KMF__STEP__FAULT__STALLED_LOG)
        replica_run();
    return !server_has_fault(KMF__STEP__FAULT__LOST_LEASE) && __real_km_replica_has_lease(replica);
}

WRAP(km_audit_write);
enum km_err __wrap_km_audit_write(struct km_audit *audit, const struct km_audit_event *event)
{
    struct km_audit_event queued = *event;

    queued.wait = KM_AUDIT_WAIT_BY_CLASS; /* there is no writer to wait for */
    return server_has_fault(KMF__STEP__FAULT__AUDIT_ERROR) ? KM_ERR_IO
                                                           : __real_km_audit_write(audit, &queued);
}

WRAP(malloc);
void *__wrap_malloc(size_t size)
{
    return server_has_fault(KMF__STEP__FAULT__NO_MEMORY) ? NULL : __real_malloc(size);
}

WRAP(calloc);
void *__wrap_calloc(size_t n, size_t size)
{
    return server_has_fault(KMF__STEP__FAULT__NO_MEMORY) ? NULL : __real_calloc(n, size);
}

/* Like the state machine, these functions end the process if they get no memory. */
WRAP(km_store_cluster);
Kml__ClusterState *__wrap_km_store_cluster(struct km_store *store)
{
    is_exempt = true;
    Kml__ClusterState *cluster = __real_km_store_cluster(store);
    is_exempt = false;
    return cluster;
}

WRAP(km_store_series);
Kml__Series *__wrap_km_store_series(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    bool was_exempt = is_exempt;

    is_exempt = true;
    Kml__Series *series = __real_km_store_series(store, id);
    is_exempt = was_exempt;
    return series;
}

/* PINs, tickets and session objects are all verified through the back end's MAC. */
static enum km_backend_result call_or_fail(struct km_backend *backend, const Kmh__Request *request,
                                           Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                           struct km_error *error)
{
    if (request->op == KMH__REQUEST__OP__MAC && server_has_fault(KMF__STEP__FAULT__BACKEND_ERROR))
        return KM_BE_UNAVAILABLE;
    return server.builtin_ops->call(backend, request, ret_objects, ret_data, error);
}

/* --- the server --- */

/* Replaces the starter policy, so that each input can choose its own key separation mode. */
WRAP(km_policy_load);
enum km_err __wrap_km_policy_load(const char *text, size_t len, struct km_policy **ret,
                                  struct km_error *error)
{
    char policy[512];

    if (len != strlen(km_starter_policy) || memcmp(text, km_starter_policy, len) != 0)
        return __real_km_policy_load(text, len, ret, error);

    snprintf(policy, sizeof(policy),
             "format: 1\n"
             "tokens: [{token: '*', separation: '%s'}]\n"
             "rules:\n"
             "  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}\n"
             "  - {id: own, who: [client/owner, client/grantee], allow: [all, relay],\n"
             "     owner_only: true}\n"
             "  - {id: main, who: [client/grantee, kmip/*], allow: [all, relay], token: main}\n",
             server.separation);
    return __real_km_policy_load(policy, strlen(policy), ret, error);
}

static void configure(const Kmf__Script *script)
{
    server.separation = "lineage";
    if (script->separation == KMF__SCRIPT__SEPARATION__STRICT)
        server.separation = "strict";
    if (script->separation == KMF__SCRIPT__SEPARATION__OFF)
        server.separation = "off";
}

void server_start(const Kmf__Script *script)
{
    static const RAND_METHOD random_method = {.bytes = random_bytes};
    struct km_secret master_key = KM_SECRET_EMPTY;
    struct km_error error = {0};

    /* An input must not draw the ids and keys of the initial state again. */
    random_state = saved.data ? 2 : 1;
    assert(RAND_set_rand_method(&random_method) == 1);
    sem_init(&has_reply, 0, 0);
    configure(script);

    server.store = km_store_new();
    struct km_replica *replica = replica_start(server.store, &saved);

    assert(km_secret_new(&master_key, 32) == KM_OK);
    memcpy(master_key.data, MASTER_KEY, master_key.len);
    assert(km_builtin_open(&master_key, &server.backend) == KM_OK);
    server.builtin_ops = server.backend->ops;
    server.failing_ops = *server.builtin_ops;
    server.failing_ops.call = call_or_fail;
    server.backend->ops = &server.failing_ops;

    /* The audit log gets no writer thread: records are formatted and queued, but never written. */
    if (km_audit_open(fuzz_directory(), 1, KM_AUDIT_BATCHED, &server.audit, &error))
        fuzz_fail("cannot open the audit log: %s", KM_ERROR_TEXT(&error));
    assert(km_audit_compare(server.audit, &(struct km_audit_chain){0}));

    const struct km_service_conf conf = {
        .cluster = "fuzz",
        .server_id = 1,
        .server_name = "a",
        .model = "keymoot",
        .workers = 1,
        .blocking_workers = 1,
        .queue_max = 64,
        .request_timeout_ms = 5000,
    };
    server.uses_threads = script->uses_threads;
    assert(km_service_new(&conf, server.store, replica, server.backend, server.audit,
                          &server.service) == KM_OK);

    /* Background jobs would consume the faults meant for requests, so none is started. One round
     * of this one chooses the new cluster's master key. */
    const struct km_job_env env = {
        .service = server.service,
        .store = server.store,
        .replica = replica,
        .backend = server.backend,
        .server_id = conf.server_id,
    };
    if (!saved.data)
        km_job_rotate_master_key(&(struct km_master_key_rotation){.env = &env});
}

void server_save(void)
{
    assert(km_store_snapshot(server.store, &saved.data, &saved.len) == KM_OK);
    saved.index = km_store_index(server.store);
}

void server_stop(void)
{
    struct km_error error = {0};

    replica_run();
    if (!km_service_is_healthy(server.service, &error))
        fuzz_fail("the server is out of service: %s", KM_ERROR_TEXT(&error));

    km_service_free(server.service);
    replica_stop();

    km_audit_close(server.audit);
    server.backend->ops->close(server.backend);
    km_store_free(server.store);
    sem_destroy(&has_reply);
    memset(&server, 0, sizeof(server));
}

ProtobufCBinaryData server_call(const struct km_identity *identity, ProtobufCBinaryData request,
                                const Kmf__Step *step)
{
    if (step->wait_minutes > 0)
        replica_advance((step->wait_minutes & UINT16_MAX) * UINT64_C(60000));

    lease_checks = 0;
    calls_until_fault = step->fault_after;
    current_fault = step->fault;

    if (server.uses_threads) {
        /* The service only passes the request's handle to the wrappers above. */
        km_service_on_request(server.service, (struct km_client_request *)&reply, identity,
                              request.data, request.len);
        while (sem_wait(&has_reply) != 0)
            continue;
    } else {
        service_call(server.service, identity, request.data, request.len, &reply.data, &reply.len);
    }

    current_fault = KMF__STEP__FAULT__NONE;
    return reply;
}
