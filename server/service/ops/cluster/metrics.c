/* SPDX-License-Identifier: Apache-2.0
 *
 * Returns this server's metrics. Collecting them takes up to milliseconds, so it runs on the
 * compute pool, which is also available while requests that wait for a quorum fill the blocking
 * one.
 */
#include "server/service/call/statistics.h"
#include "server/service/ops/operations.h"

static enum km_flow collect(struct km_call *call)
{
    struct km_samples *samples = km_call_alloc(call, 1, sizeof(*samples));

    KM_CHECK_MEMORY(call, samples);

    km_samples_init(samples, &call->arena);
    km_service_collect_metrics(call->service, samples);
    if (samples->has_failed)
        return km_call_no_memory(call);

    return km_call_reply(call, &samples->reply.base);
}

static enum km_flow execute_metrics(struct km_call *call)
{
    return km_call_run_on_worker(call, collect);
}

KM_DEFINE_OP(km_op_metrics, km_effects_of_operation, .execute = execute_metrics);
