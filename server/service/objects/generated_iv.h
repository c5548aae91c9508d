/* SPDX-License-Identifier: Apache-2.0
 *
 * IVs that the server chooses (`generate_iv` in wire.proto). Runs on the call's thread.
 */
#ifndef KM_SERVICE_OBJECTS_GENERATED_IV_H
#define KM_SERVICE_OBJECTS_GENERATED_IV_H

#include "server/service/call/call.h"

/* Copies the call's parameter to `ret` for the back end, with a random IV if the request asks for
 * one. An HSM may replace that IV. `ret` borrows from the call. */
enum km_flow km_iv_generate(struct km_call *call, Kmw__Mechanism *ret);

/* Like km_reply_bytes, but puts the IV of `param` before `data` if it was generated. */
enum km_flow km_iv_reply(struct km_call *call, const Kmw__Mechanism *param, uint8_t *data,
                         size_t len);

#endif
