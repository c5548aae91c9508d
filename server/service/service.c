/* SPDX-License-Identifier: Apache-2.0
 *
 * Receives requests from the network, runs each as far as the current thread may, moves it to a
 * thread pool if necessary, and sends the reply. Each call gets exactly one reply and is then
 * wiped and freed.
 */
#include "server/service/service.h"

#include "common/client/client.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/net/listener.h"
#include "server/service/call/call.h"
#include "server/service/call/memory.h"
#include "server/service/call/progress.h"
#include "server/service/call/result.h"
#include "server/service/call/statistics.h"
#include "server/service/objects/change.h"
#include "server/service/objects/keygen_queue.h"
#include "server/service/pipeline.h"
#include "server/service/service_private.h"
#include "server/service/state/alert_queue.h"
#include "server/service/state/state_private.h"
#include "server/service/state/usage.h"
#include "server/util/fair_share.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Encodes the reply into the call's arena. Returns false when out of memory. */
static bool pack_reply(struct km_call *call)
{
    call->packed_len = kmw__reply__get_packed_size(&call->out);
    call->packed = km_call_alloc(call, call->packed_len, 1);
    if (!call->packed)
        return false;

    kmw__reply__pack(&call->out, call->packed);
    return true;
}

void km_call_pack(struct km_call *call)
{
    /* Only a large reply can run out of memory, so try a small one instead. */
    if (!pack_reply(call)) {
        km_call_verdict(call, KMW__REPLY__VERDICT__UNDECIDED, "no memory for the reply");
        if (!pack_reply(call))
            call->packed_len = 0;
    }
}

void km_call_finish(struct km_call *call)
{
    km_pipeline_finish(call);

    /* The identity is valid only until the reply is sent. */
    km_progress_untrack(call);
    km_call_pack(call);

    /* The batch owns the call. */
    if (call->batch) {
        km_batch_gather(call->batch);
        return;
    }

    km_client_listener_reply(call->request, call->packed, call->packed_len);
    km_call_free(call);
}

static void run_call(struct km_work *work)
{
    struct km_call *call = (struct km_call *)work;
    enum km_flow flow = km_pipeline_run(call);

    assert(flow != KM_FLOW_CONTINUE);
    if (flow == KM_FLOW_REPLY)
        km_call_finish(call);
    else if (flow == KM_FLOW_NEEDS_WORKER)
        km_call_submit(call, km_call_worker_context(call));
    else if (flow == KM_FLOW_NEEDS_BLOCKING)
        km_call_submit(call, KM_CONTEXT_BLOCKING);
}

static enum km_pool_kind choose_pool(const struct km_call *call)
{
    switch (call->context) {
    case KM_CONTEXT_BLOCKING:
        return km_executor_blocking_pool(call->in);
    case KM_CONTEXT_HSM:
        return KM_POOL_HSM;
    default:
        return KM_POOL_COMPUTE;
    }
}

void km_call_submit(struct km_call *call, enum km_exec_context context)
{
    struct km_error error = {0};

    call->context = context;
    call->work = (struct km_work){
        .pool = choose_pool(call),
        .identity = call->identity,
        .bytes = sizeof(*call) + call->arena.size,
        .run = run_call,
    };

    /* NOLINTNEXTLINE(clang-analyzer-core.NullDereference): it confuses `call` and `call->work` */
    if (km_executor_submit(call->service->executor, &call->work, &error)) {
        call->context = KM_CONTEXT_NETWORK; /* this may still be a network thread */
        if (!call->out.is_unconfirmed)
            km_call_busy(call, error.reason);
        km_call_finish(call);
    }
}

void km_service_on_request(void *arg, struct km_client_request *request,
                           const struct km_identity *identity, const uint8_t *data, size_t len)
{
    struct km_service *service = arg;
    struct km_call *call = km_call_new(service, identity);

    if (!call) {
        /* An empty message is not a valid Reply, so the client tries another server. */
        km_client_listener_reply(request, NULL, 0);
        return;
    }

    call->request = request;

    if (km_pipeline_decode(call, data, len) != KM_FLOW_CONTINUE) {
        km_call_finish(call);
        return;
    }

    km_progress_track(call);
    run_call(&call->work);
}

KM_DEFINE_CLEANUP(service_freep, struct km_service, km_service_free)

enum km_err km_service_new(const struct km_service_conf *conf, struct km_store *store,
                           struct km_replica *replica, struct km_backend *backend,
                           struct km_audit *audit, struct km_service **ret)
{
    KM_CLEANUP(service_freep) struct km_service *service = calloc(1, sizeof(*service));

    if (!service)
        return KM_ERR_NOMEM;

    pthread_mutex_init(&service->lock, NULL);
    pthread_mutex_init(&service->progress.lock, NULL);
    pthread_mutex_init(&service->policies_lock, NULL);
    service->conf = *conf;
    service->store = store;
    service->replica = replica;
    service->backend = backend;
    service->audit = audit;
    service->is_backend_up = true;
    service->concurrency = km_listener_threads();
    service->pin_locks = km_pin_locks_new();
    service->ticket_cache = km_ticket_cache_new();
    service->metadata_cache = km_metadata_cache_new();
    service->master_keys = km_master_keys_new(store, km_router_builtin(backend), conf->master_keys);
    service->uncommitted = km_fair_share_new(KM_UNCOMMITTED_BYTES, KM_UNCOMMITTED_BYTES);
    service->hsm_sessions = km_fair_share_new(conf->hsm_threads, 1 /* reserve */);
    service->large_reads = km_fair_share_new(2 /* calls */, 1 /* reserve */);
    service->usage = km_usage_new();
    service->rate_counters = km_rate_counters_new();
    service->alert_queue = km_alert_queue_new();
    service->statistics = km_statistics_new();
    if (!service->pin_locks || !service->ticket_cache || !service->metadata_cache ||
        !service->master_keys || !service->uncommitted || !service->rate_counters ||
        !service->alert_queue || !service->usage || !service->statistics ||
        !service->hsm_sessions || !service->large_reads)
        return KM_ERR_NOMEM;

    const unsigned threads[KM_N_POOLS] = {
        [KM_POOL_COMPUTE] = conf->workers,
        [KM_POOL_HSM] = conf->hsm_threads ? conf->hsm_threads : 1,
        [KM_POOL_BLOCKING] = conf->blocking_workers,
        [KM_POOL_KEYGEN] = conf->keygen_threads ? conf->keygen_threads : conf->workers,
    };
    KM_TRY(km_executor_new(threads, conf->queue_max, &service->executor));
    if (conf->credentials.cluster || km_router_hsm(backend))
        KM_TRY(km_peer_checker_new(&conf->credentials, replica, &service->peer_checker));

    if (km_router_hsm(backend))
        km_hsm_follow_log(km_router_hsm(backend), store);

    *ret = KM_TAKE(service);
    return KM_OK;
}

void km_service_interrupt(struct km_service *service)
{
    if (!service)
        return;

    service->progress.is_canceled = true;
    if (km_router_hsm(service->backend))
        km_hsm_interrupt(km_router_hsm(service->backend));
}

void km_service_free(struct km_service *service)
{
    if (!service)
        return;

    km_service_interrupt(service);
    km_executor_free(service->executor);
    if (km_router_hsm(service->backend))
        km_hsm_follow_log(km_router_hsm(service->backend), NULL);

    km_peer_checker_free(service->peer_checker);
    km_statistics_free(service->statistics);
    km_alert_queue_free(service->alert_queue);
    km_rate_counters_free(service->rate_counters);
    km_usage_free(service->usage);
    km_policies_unref(service->policies);
    km_pin_locks_free(service->pin_locks);
    km_ticket_cache_free(service->ticket_cache);
    km_fair_share_free(service->large_reads);
    km_fair_share_free(service->hsm_sessions);
    km_fair_share_free(service->uncommitted);
    km_metadata_cache_free(service->metadata_cache);
    km_master_keys_free(service->master_keys);
    pthread_mutex_destroy(&service->progress.lock);
    pthread_mutex_destroy(&service->policies_lock);
    pthread_mutex_destroy(&service->lock);
    free(service);
}

/* --- for background jobs --- */

Kmw__Reply *km_service_call_as(struct km_service *service, const struct km_identity *identity,
                               Kmw__Request *request)
{
    struct km_call *call = km_call_new(service, identity);
    ProtobufCBinaryData packed;

    if (!call)
        return NULL;

    /* The pipeline checks the request while it decodes it, and works on its own copy. */
    request->version = KM_WIRE_VERSION;
    if (km_call_encode(call, &request->base, &packed) == KM_FLOW_CONTINUE &&
        km_pipeline_decode(call, packed.data, packed.len) == KM_FLOW_CONTINUE) {
        call->context = KM_CONTEXT_BLOCKING;
        enum km_flow flow = km_pipeline_run(call);
        assert(flow == KM_FLOW_REPLY);
    }

    km_pipeline_finish(call);
    Kmw__Reply *reply = km_message_dup(&call->out.base);
    km_call_free(call);
    return reply;
}

Kmw__Reply *km_service_call_as_system(struct km_service *service, Kmw__Request *request)
{
    struct km_identity identity = {
        .role = KM_ROLE_SERVER, .uri = KM_SYSTEM_IDENTITY, .who = KM_SYSTEM_IDENTITY};

    snprintf(identity.cluster, sizeof(identity.cluster), "%s", service->conf.cluster);
    return km_service_call_as(service, &identity, request);
}
