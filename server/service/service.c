/* SPDX-License-Identifier: Apache-2.0
 *
 * Receives requests from the network, runs each as far as the current thread may, moves it to a
 * thread pool if necessary, and sends the reply. Each call gets exactly one reply and is then wiped
 * and freed.
 *
 * A batch has several CryptoRequests in one message. Each member is a separate call with its own
 * limits, audit record and result. The receiving thread sends the quick members to the key process
 * as one message. The others run in parallel on the pools, and the thread that finishes the last
 * one sends the reply.
 *
 * A member that is slow or would block is refused with BUSY, so that it cannot delay the others.
 * The client then sends it separately. But a refused member waits for the leader's confirmation
 * within the batch, because each denial must be audited exactly once. So does every member of a
 * batch that is for one caller.
 */
#include "server/service/service.h"

#include "common/client/client.h"
#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/net/listener.h"
#include "server/service/call/progress.h"
#include "server/service/call/statistics.h"
#include "server/service/governance/rate_limit.h"
#include "server/service/next_request.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/crypto.h"
#include "server/service/pipeline.h"
#include "server/service/state/alert_queue.h"
#include "server/service/state/issuer_keys.h"
#include "server/service/state/usage.h"
#include "server/util/fair_share.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>

static void submit_call(struct km_call *call, enum km_exec_context context);
static void gather_batch(struct km_batch *batch);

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

/* Encodes call->out into call->packed. Without memory for that, it encodes an UNDECIDED reply or,
 * failing that too, sets call->packed_len to 0. */
static void pack_call(struct km_call *call)
{
    /* Only a large reply can run out of memory, so try a small one instead. */
    if (!pack_reply(call)) {
        km_call_verdict(call, KMW__REPLY__VERDICT__UNDECIDED, "no memory for the reply");
        if (!pack_reply(call))
            call->packed_len = 0;
    }
}

/* Rechecks and audits the result, sends the reply and frees the call. A member of a batch is handed
 * to its batch instead. */
static void finish_call(struct km_call *call)
{
    km_pipeline_finish(call);
    km_next_request_run(call);

    /* The identity is valid only until the reply is sent. */
    km_progress_untrack(call);
    pack_call(call);

    /* The batch owns the call. */
    if (call->batch) {
        gather_batch(call->batch);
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
        finish_call(call);
    else if (flow == KM_FLOW_NEEDS_WORKER)
        submit_call(call, km_call_worker_context(call));
    else if (flow == KM_FLOW_NEEDS_BLOCKING)
        submit_call(call, KM_CONTEXT_BLOCKING);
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

/* Continues the call on the thread pool for `context`. If the identity is over a limit, finishes
 * the call with BUSY instead. The caller must not use the call afterwards. */
static void submit_call(struct km_call *call, enum km_exec_context context)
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
            km_call_busy(call, KM_ERROR_TEXT(&error));
        finish_call(call);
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
        finish_call(call);
        return;
    }

    km_progress_track(call);
    run_call(&call->work);
}

/* --- batches --- */

struct km_batch {
    struct km_call *call;
    struct km_call *members[KM_LONG_BATCH_MAX]; /* owned by `call`; refused if without a reply */
    size_t decided;        /* the last quick member; the members after it may share its decision */
    atomic_uint n_pending; /* members in a pool, plus one while submitting */
};

static const Kmw__Reply not_batchable = {
    PROTOBUF_C_MESSAGE_INIT(&kmw__reply__descriptor),
    .version = KM_WIRE_VERSION,
    .verdict = KMW__REPLY__VERDICT__BUSY,
    .reason = (char *)"this request cannot run in a batch; send it alone",
};

static enum km_flow reply_to_batch(struct km_batch *batch)
{
    struct km_call *call = batch->call;
    size_t n = call->in->batch->n_messages;
    Kmw__Batch out = KMW__BATCH__INIT;
    ProtobufCBinaryData refusal;

    out.messages = km_call_alloc(call, n, sizeof(*out.messages));
    KM_CHECK_MEMORY(call, out.messages);

    KM_STEP(km_call_encode(call, &not_batchable.base, &refusal));
    for (size_t i = 0; i < n; i++) {
        const struct km_call *member = batch->members[i];

        out.messages[i] =
            member->packed_len > 0 ? km_bytes(member->packed, member->packed_len) : refusal;
    }

    out.n_messages = n;
    return km_call_reply(call, &out.base);
}

/* Reports that one member has finished. After the last one, it replies to the batch and frees it
 * with all its members. Any thread. */
static void gather_batch(struct km_batch *batch)
{
    if (atomic_fetch_sub(&batch->n_pending, 1) != 1)
        return;

    (void)reply_to_batch(batch);
    finish_call(batch->call);
}

static void finish_member(struct km_call *member)
{
    km_pipeline_finish(member);
    pack_call(member);
}

static bool is_key_use(const struct km_call *member)
{
    return member->in->op_case == KMW__REQUEST__OP_USE;
}

/* Other objects can be much larger than a secret, and a hundred copies would take too much memory.
 */
static bool is_read_of_secret(const struct km_call *member)
{
    if (member->in->op_case != KMW__REQUEST__OP_OBJECT_GET)
        return false;

    const Kmw__Key *key = member->in->object_get->key;
    return key && key->secret[0] != '\0';
}

/* Runs a member up to its use of a key or its read. True if that may happen within the batch. */
static bool start_member(struct km_batch *batch, size_t i, bool *ret_blocks)
{
    const ProtobufCBinaryData *messages = batch->call->in->batch->messages;
    bool may_be_slow = batch->call->in->batch->is_for_one_caller;
    struct km_call *member = batch->members[i];

    if (km_pipeline_decode(member, messages[i].data, messages[i].len) != KM_FLOW_CONTINUE)
        return false;
    if (!is_key_use(member) && !(may_be_slow && is_read_of_secret(member)))
        return false;
    if (batch->decided < i)
        km_pipeline_share_decision(member, messages[i], batch->members[batch->decided],
                                   messages[batch->decided]);

    member->is_in_batch = true;
    enum km_flow flow = km_pipeline_run(member);
    if (flow == KM_FLOW_REPLY)
        finish_member(member);

    bool is_batchable = may_be_slow || member->out.concurrency > 0;
    *ret_blocks = flow == KM_FLOW_NEEDS_BLOCKING;
    return (flow == KM_FLOW_NEEDS_WORKER && is_batchable) ||
           (flow == KM_FLOW_NEEDS_BLOCKING && (may_be_slow || member->sync.is_confirming));
}

static enum km_flow execute_batch(struct km_call *call)
{
    const Kmw__Batch *in = call->in->batch;
    struct km_batch *batch = km_call_alloc(call, 1, sizeof(*batch));
    struct km_call *pending[KM_LONG_BATCH_MAX];
    struct km_call *quick[KM_LONG_BATCH_MAX];
    bool blocks[KM_LONG_BATCH_MAX] = {}; /* for each of `pending` */
    unsigned n_pending = 0;
    unsigned n_quick = 0;
    unsigned n_max = in->is_for_one_caller ? KM_LONG_BATCH_MAX : KM_BATCH_MAX;

    if (in->n_messages == 0 || in->n_messages > n_max)
        return km_call_rv(call, CKR_DEVICE_ERROR, "a batch has 1 to %u requests", n_max);

    for (size_t i = 0; i < in->n_messages; i++)
        if (in->messages[i].len > KM_BATCH_ENTRY_LEN_MAX)
            return km_call_rv(call, CKR_DEVICE_ERROR,
                              "a request in a batch has at most 4096 bytes");
    KM_CHECK_MEMORY(call, batch);

    batch->call = call;
    batch->decided = SIZE_MAX;

    for (size_t i = 0; i < in->n_messages; i++) {
        struct km_call *member = km_call_new(call->service, call->identity);
        KM_CHECK_MEMORY(call, member && km_call_own_call(call, member));

        batch->members[i] = member;
        bool is_ready = start_member(batch, i, &blocks[n_pending]);
        if (is_ready && !blocks[n_pending] && is_key_use(member) && km_use_is_quick(member)) {
            quick[n_quick++] = member;
            batch->decided = i;
        } else if (is_ready && call->request) { /* it came from the network */
            pending[n_pending++] = member;
        } else if (is_ready && member->sync.is_confirming) { /* a local caller has no pools */
            finish_member(member);
        } else if (member->packed_len == 0) { /* the client will send it alone */
            km_rate_limit_refund(member);
        }
    }

    for (unsigned i = 0; i < n_quick; i += KM_BACKEND_BATCH_MAX)
        km_batch_use_keys(&quick[i], MIN(n_quick - i, KM_BACKEND_BATCH_MAX));
    for (unsigned i = 0; i < n_quick; i++)
        finish_member(quick[i]);

    if (n_pending == 0)
        return reply_to_batch(batch);

    atomic_init(&batch->n_pending, n_pending + 1);
    for (unsigned i = 0; i < n_pending; i++) {
        pending[i]->batch = batch;
        submit_call(pending[i],
                    blocks[i] ? KM_CONTEXT_BLOCKING : km_call_worker_context(pending[i]));
    }

    gather_batch(batch);
    return KM_FLOW_PENDING;
}

KM_DEFINE_OP(km_op_batch, km_effects_of_operation, .execute = execute_batch);

/* --- starting and stopping --- */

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
    service->issuer_keys = km_issuer_keys_new();
    if (!service->pin_locks || !service->ticket_cache || !service->metadata_cache ||
        !service->master_keys || !service->uncommitted || !service->rate_counters ||
        !service->alert_queue || !service->usage || !service->statistics ||
        !service->hsm_sessions || !service->large_reads || !service->issuer_keys)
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

    for (size_t i = 0; i < KM_HSM_MAIL_MAX; i++) {
        free(service->hsm_mail[i].request.data);
        free(service->hsm_mail[i].grant.data);
    }

    km_peer_checker_free(service->peer_checker);
    km_statistics_free(service->statistics);
    km_alert_queue_free(service->alert_queue);
    km_rate_counters_free(service->rate_counters);
    km_usage_free(service->usage);
    km_policies_unref(service->policies);
    km_issuer_keys_free(service->issuer_keys);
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
