/* SPDX-License-Identifier: Apache-2.0
 *
 * What batches and key wrapping share with the other uses of keys. Runs on the call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* Executes up to KM_BACKEND_BATCH_MAX authorized, quick uses of built-in keys with one call to the
 * back end, and sets their replies. */
void km_batch_use_keys(struct km_call *const *calls, size_t n);

/* True if the authorized key use `call` has a built-in key and may run on a network thread. */
bool km_use_is_quick(const struct km_call *call);

/* Ends a key use if its CryptoRequest.token_version is not that of the resolved token. */
enum km_flow km_use_check_token_version(struct km_call *call);

/* Copies the call's parameter to `ret` for the back end, with a random IV if the request asks for
 * one. An HSM may replace that IV. `ret` borrows from the call. */
enum km_flow km_iv_generate(struct km_call *call, Kmw__Mechanism *ret);

/* Like km_reply_bytes, but puts the IV of `param` before `data` if it was generated. */
enum km_flow km_iv_reply(struct km_call *call, const Kmw__Mechanism *param, uint8_t *data,
                         size_t len);
