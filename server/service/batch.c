/* SPDX-License-Identifier: Apache-2.0
 *
 * Batches: several CryptoRequests in one message. Each member is a separate call with its own
 * checks, audit record and result. The receiving thread sends the quick members to the key process
 * as one message. The others run in parallel on the pools, and the thread that finishes the last
 * one sends the reply.
 *
 * A member that is slow or would block is refused with BUSY, so that it cannot delay the others.
 * The client then sends it separately. But a refused member waits for the leader's confirmation
 * within the batch, because each denial must be audited exactly once.
 */
#include "common/client/client.h"
#include "common/wire/message.h"
#include "server/service/governance/rate_limit.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/crypto.h"
#include "server/service/pipeline.h"
#include "server/service/service_private.h"

_Static_assert(KM_BATCH_MAX <= KM_BACKEND_BATCH_MAX, "a batch must fit in one message");

struct km_batch {
    struct km_call *call;
    struct km_call *members[KM_BATCH_MAX]; /* owned by `call`; one without a reply was refused */
    atomic_uint n_pending;                 /* members in a pool, plus one while submitting */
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

void km_batch_gather(struct km_batch *batch)
{
    if (atomic_fetch_sub(&batch->n_pending, 1) != 1)
        return;

    (void)reply_to_batch(batch);
    km_call_finish(batch->call);
}

static void finish_member(struct km_call *member)
{
    km_pipeline_finish(member);
    km_call_pack(member);
}

/* Runs a member up to its use of the key. Returns true if that may happen within the batch. */
static bool start_member(struct km_call *member, const ProtobufCBinaryData *message)
{
    if (km_pipeline_decode(member, message->data, message->len) != KM_FLOW_CONTINUE ||
        member->in->op_case != KMW__REQUEST__OP_USE)
        return false;

    member->is_in_batch = true;
    enum km_flow flow = km_pipeline_run(member);
    if (flow == KM_FLOW_REPLY)
        finish_member(member);

    bool is_batchable = member->out.concurrency > 0;
    return (flow == KM_FLOW_NEEDS_WORKER && is_batchable) ||
           (flow == KM_FLOW_NEEDS_BLOCKING && member->sync.is_confirming);
}

static enum km_flow execute_batch(struct km_call *call)
{
    const Kmw__Batch *in = call->in->batch;
    struct km_batch *batch = km_call_alloc(call, 1, sizeof(*batch));
    struct km_call *pending[KM_BATCH_MAX];
    struct km_call *quick[KM_BATCH_MAX];
    unsigned n_pending = 0;
    unsigned n_quick = 0;

    if (in->n_messages == 0 || in->n_messages > KM_BATCH_MAX)
        return km_call_rv(call, CKR_DEVICE_ERROR, "a batch has 1 to 8 requests");

    for (size_t i = 0; i < in->n_messages; i++)
        if (in->messages[i].len > KM_BATCH_ENTRY_LEN_MAX)
            return km_call_rv(call, CKR_DEVICE_ERROR,
                              "a request in a batch has at most 4096 bytes");
    KM_CHECK_MEMORY(call, batch);

    batch->call = call;
    for (size_t i = 0; i < in->n_messages; i++) {
        struct km_call *member = km_call_new(call->service, call->identity);
        KM_CHECK_MEMORY(call, member && km_call_own_call(call, member));

        batch->members[i] = member;
        bool is_ready = start_member(member, &in->messages[i]);
        if (is_ready && !member->sync.is_confirming && km_use_is_quick(member))
            quick[n_quick++] = member;
        else if (is_ready && call->request) /* it came from the network */
            pending[n_pending++] = member;
        else if (is_ready && member->sync.is_confirming) /* a caller in this process has no pools */
            finish_member(member);
        else if (member->packed_len == 0) /* the client will send it alone */
            km_rate_limit_refund(member);
    }

    km_batch_use_keys(quick, n_quick);
    for (unsigned i = 0; i < n_quick; i++)
        finish_member(quick[i]);

    if (n_pending == 0)
        return reply_to_batch(batch);

    atomic_init(&batch->n_pending, n_pending + 1);
    for (unsigned i = 0; i < n_pending; i++) {
        pending[i]->batch = batch;
        km_call_submit(pending[i], pending[i]->sync.is_confirming
                                       ? KM_CONTEXT_BLOCKING
                                       : km_call_worker_context(pending[i]));
    }

    km_batch_gather(batch);
    return KM_FLOW_PENDING;
}

KM_DEFINE_OP(km_op_batch, km_effects_of_operation, .execute = execute_batch);
