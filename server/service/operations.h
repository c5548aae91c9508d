/* SPDX-License-Identifier: Apache-2.0
 *
 * The operations, one for each row of dispatch.def, and the services that their functions may use.
 * They are defined in the op_*.c files and called only by pipeline.c.
 */
#ifndef KM_SERVICE_OPERATIONS_H
#define KM_SERVICE_OPERATIONS_H

#include "server/service/call.h"
#include "server/service/call_audit.h"
#include "server/service/change.h"
#include "server/service/draft.h"
#include "server/service/reply.h"
#include "server/service/resolve.h"

#define KM_OP(op, name, action, kind, flags, functions) extern const struct km_op functions;
#include "server/service/dispatch.def"
#undef KM_OP

/* Returns the status of this server's HSM in the call's memory. NULL: no HSM, or out of memory. */
Kmw__HsmStatus *km_hsm_report(struct km_call *call);

/* Checks the length of a new PIN. Errors: CKR_PIN_LEN_RANGE. */
enum km_flow km_pin_check_len(struct km_call *call, const ProtobufCBinaryData *pin);

/* Checks `pin` against the PIN of `user_type` (CKU_USER or CKU_SO) in the call's token. A wrong PIN
 * is counted in the log, once per `attempt` id. `generation`: the PIN generation that the client
 * means, or 0 for any. Blocks. Errors: CKR_PIN_INCORRECT, CKR_PIN_LOCKED, CKR_PIN_EXPIRED,
 * CKR_USER_PIN_NOT_INITIALIZED. */
enum km_flow km_pin_verify(struct km_call *call, uint64_t user_type, const ProtobufCBinaryData *pin,
                           const ProtobufCBinaryData *attempt, uint64_t generation);

/* Lists the signed revocations of removed servers. The call owns `*ret`. False: out of memory. */
bool km_call_list_revocations(struct km_call *call, ProtobufCBinaryData **ret, size_t *ret_n);

#endif
