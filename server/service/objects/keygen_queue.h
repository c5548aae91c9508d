/* SPDX-License-Identifier: Apache-2.0
 *
 * Admits key generations to this server's HSM. A slow generation may block the HSM, so slow ones
 * run one at a time, and only while other HSMs remain free. Any thread that may block.
 */
#pragma once

#include "server/service/call/call.h"

/* Waits until the call may generate its drafts; keys of the built-in back end never wait. Call
 * km_keygen_leave afterwards in any case. Errors: verdict BUSY, once km_call_may_wait is false. */
enum km_flow km_keygen_enter(struct km_call *call);

/* Records how long the call's successful generation took. */
void km_keygen_record(struct km_call *call, int64_t duration_ms);

/* Admits the next generation. */
void km_keygen_leave(struct km_call *call);

/* Fills in `is_generating` and `generation_wait_ms`. Does not block. */
void km_keygen_report(Kmw__HsmStatus *out);
