/* SPDX-License-Identifier: Apache-2.0
 *
 * Several uses of keys in one message. Each is a call of its own, with its own checks, audit entry
 * and outcome, done one after another by the thread that listens; what an HSM does is left to it,
 * and who hears the last of these answers for all. What takes long or has to wait is not begun: its
 * caller asks again, alone, so that nobody's answer waits for a slow one.
 */
#include "server/service/operations.h"

#include "common/client/client.h"
#include "server/service/pipeline.h"

#include <string.h>

struct km_batch {
    struct km_call *call;
    struct km_call *riders[KM_BATCH_MAX]; /* the call's; no reply: it was not begun */
    atomic_uint n_away; /* requests pending in the HSM, plus one while submitting */
};

static const Kmw__Reply not_here = {
    PROTOBUF_C_MESSAGE_INIT(&kmw__reply__descriptor),
    .version = KM_WIRE_VERSION,
    .verdict = KMW__REPLY__VERDICT__BUSY,
    .reason = (char *)(uintptr_t)"this request cannot run in a batch; send it alone",
};

static enum km_flow answer(struct km_batch *batch)
{
    struct km_call *call = batch->call;
    size_t n = call->in->batch->n_messages;
    size_t refusal_len = kmw__reply__get_packed_size(&not_here);
    Kmw__Batch *out = km_call_alloc(call, 1, sizeof(*out));
    ProtobufCBinaryData *replies = km_call_alloc(call, n, sizeof(*replies));
    uint8_t *refusal = km_call_alloc(call, refusal_len, 1);

    if (!out || !replies || !refusal)
        return km_call_err(call, KM_ERR_NOMEM, "answering a batch");

    kmw__reply__pack(&not_here, refusal);
    for (size_t i = 0; i < n; i++) {
        const struct km_call *rider = batch->riders[i];
        replies[i] = rider->packed_len > 0 ? (ProtobufCBinaryData){rider->packed_len, rider->packed}
                                           : (ProtobufCBinaryData){refusal_len, refusal};
    }

    kmw__batch__init(out);
    out->n_messages = n;
    out->messages = replies;
    call->out.result_case = KMW__REPLY__RESULT_BATCH;
    call->out.batch = out;
    return km_call_rv(call, CKR_OK, NULL);
}

void km_batch_gather(struct km_batch *batch)
{
    if (atomic_fetch_sub(&batch->n_away, 1) != 1)
        return;
    (void)answer(batch);
    km_call_finish(batch->call);
}

/* True: an HSM can do it. */
static bool begin(struct km_call *rider, const ProtobufCBinaryData *message)
{
    if (!km_pipeline_decode(rider, message->data, message->len) ||
        rider->in->op_case != KMW__REQUEST__OP_USE)
        return false;

    enum km_flow flow = km_pipeline_run(rider);
    if (flow == KM_FLOW_ANSWER) {
        km_pipeline_finish(rider);
        km_call_pack(rider);
    }

    return flow == KM_FLOW_COMPUTE && rider->leave;
}

static void leave(struct km_batch *batch, struct km_call *rider)
{
    rider->batch = batch;
    if (!rider->leave(rider))
        km_batch_gather(batch);
}

static enum km_flow execute_batch(struct km_call *call)
{
    const Kmw__Batch *in = call->in->batch;
    struct km_batch *batch = km_call_alloc(call, 1, sizeof(*batch));
    struct km_call *away[KM_BATCH_MAX];
    unsigned n_away = 0;

    if (in->n_messages == 0 || in->n_messages > KM_BATCH_MAX)
        return km_call_rv(call, CKR_DEVICE_ERROR, "a batch has 1 to 8 requests");

    for (size_t i = 0; i < in->n_messages; i++)
        if (in->messages[i].len > KM_RIDER_MAX)
            return km_call_rv(call, CKR_DEVICE_ERROR,
                              "a request in a batch has at most 4096 bytes");
    if (!batch)
        return km_call_err(call, KM_ERR_NOMEM, "answering a batch");

    batch->call = call;
    for (size_t i = 0; i < in->n_messages; i++) {
        struct km_call *rider = km_call_new(call->service, call->identity);
        if (!rider || !km_call_own_call(call, rider))
            return km_call_err(call, KM_ERR_NOMEM, "answering a batch");

        batch->riders[i] = rider;
        if (begin(rider, &in->messages[i]) && call->request)
            away[n_away++] = rider;
    }

    if (n_away == 0)
        return answer(batch);

    atomic_init(&batch->n_away, n_away + 1);
    for (unsigned i = 0; i < n_away; i++)
        leave(batch, away[i]);
    km_batch_gather(batch);
    return KM_FLOW_LATER;
}

const struct km_op km_op_batch = {.execute = execute_batch};
