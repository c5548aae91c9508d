/* SPDX-License-Identifier: Apache-2.0
 *
 * What service.c and batch.c share to run the members of a batch.
 */
#ifndef KM_SERVICE_SERVICE_PRIVATE_H
#define KM_SERVICE_SERVICE_PRIVATE_H

#include "server/service/call/call.h"

/* Continues the call on the thread pool for `context`. If the identity is over a limit, finishes
 * the call with BUSY instead. The caller must not use the call afterwards. */
void km_call_submit(struct km_call *call, enum km_exec_context context);

/* Encodes call->out into call->packed. Without memory for that, it encodes an UNDECIDED reply or,
 * failing that too, sets call->packed_len to 0. */
void km_call_pack(struct km_call *call);

/* Rechecks and audits the result, sends the reply and frees the call. A member of a batch is handed
 * to its batch instead. */
void km_call_finish(struct km_call *call);

/* Reports that one member has finished. After the last one, it replies to the batch and frees it
 * with all its members. Any thread. */
void km_batch_gather(struct km_batch *batch);

#endif
