/* SPDX-License-Identifier: Apache-2.0
 *
 * The request pipeline. A call is decoded, run until it has a result, and finished, in that order.
 * pipeline.c describes the stages. One thread at a time works on a call.
 */
#pragma once

#include "server/service/call/call.h"

/* Decodes the `len` bytes of a request into the call's memory. */
enum km_flow km_pipeline_decode(struct km_call *call, const uint8_t *data, size_t len);

/* Spares the decoded `call` the stages up to check, if its message is like that of the key use
 * `decided`, which has passed them a moment ago on the same connection. `call` then borrows from
 * `decided`, which must stay on the same thread, must not run again, and must not be freed first.
 */
void km_pipeline_share_decision(struct km_call *call, ProtobufCBinaryData message,
                                const struct km_call *decided, ProtobufCBinaryData decided_message);

/* Runs the stages up to and including execution. Never returns KM_FLOW_CONTINUE. After
 * KM_FLOW_NEEDS_WORKER or KM_FLOW_NEEDS_BLOCKING, call it again on a suitable thread. */
enum km_flow km_pipeline_run(struct km_call *call);

/* Rechecks and audits the result in call->out. Either step may replace it with an error. */
void km_pipeline_finish(struct km_call *call);
