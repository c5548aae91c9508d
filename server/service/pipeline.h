/* SPDX-License-Identifier: Apache-2.0
 *
 * The request pipeline. A call is decoded, run until it has a result, and finished, in that order.
 * pipeline.c describes the stages. One thread at a time works on a call.
 */
#pragma once

#include "server/service/call/call.h"

/* Decodes the `len` bytes of a request into the call's memory. */
enum km_flow km_pipeline_decode(struct km_call *call, const uint8_t *data, size_t len);

/* Runs the stages up to and including execution. Never returns KM_FLOW_CONTINUE. After
 * KM_FLOW_NEEDS_WORKER or KM_FLOW_NEEDS_BLOCKING, call it again on a suitable thread. */
enum km_flow km_pipeline_run(struct km_call *call);

/* Rechecks and audits the result in call->out. Either step may replace it with an error. */
void km_pipeline_finish(struct km_call *call);
