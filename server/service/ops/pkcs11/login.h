/* SPDX-License-Identifier: Apache-2.0
 *
 * PIN checks and changes that other operations share with C_Login and C_SetPIN.
 */
#pragma once

#include "common/wire/wire.pb-c.h"
#include "server/service/call/op_table.h"

#include <stdbool.h>

/* Checks the length of a new PIN. Errors: CKR_PIN_LEN_RANGE. */
enum km_flow km_pin_check_len(struct km_call *call, const ProtobufCBinaryData *pin);

/* Checks that `user_type` has a PIN. Errors: CKR_USER_TYPE_INVALID. */
enum km_flow km_pin_check_user_type(struct km_call *call, uint64_t user_type);

/* Sets the PIN of `user_type` in the call's token, and replies. Errors: as km_change_commit. */
enum km_flow km_pin_change(struct km_call *call, uint64_t user_type,
                           const ProtobufCBinaryData *pin);

/* Sets `*ret` to whether `pin` is the PIN of `user_type` in the call's token. This counts no
 * attempt, so it is only for audited requests that may replace that PIN. Errors: the back end is
 * unavailable. */
enum km_flow km_pin_equals(struct km_call *call, uint64_t user_type, const ProtobufCBinaryData *pin,
                           bool *ret);

/* Checks `pin` against the PIN of `user_type` (CKU_USER or CKU_SO) in the call's token. A wrong PIN
 * is counted in the log, unless it already is. `generation`: the PIN generation that the client
 * means, or 0 for any. Blocks. Errors: CKR_PIN_INCORRECT, CKR_PIN_LOCKED, CKR_PIN_EXPIRED,
 * CKR_USER_PIN_NOT_INITIALIZED. */
enum km_flow km_pin_verify(struct km_call *call, uint64_t user_type, const ProtobufCBinaryData *pin,
                           uint64_t generation);
