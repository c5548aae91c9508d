/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses the version of a transparently rotated key that an operation uses. For any other key
 * these functions change nothing. An operation that processes protected data does this:
 *
 *     do
 *         result = the back end's operation with call->resolved.keys[KM_KEY_MAIN];
 *     while (km_version_try_next(call, result, &error));
 *
 *     KM_STEP(km_version_conclude(call, result, &error));
 */
#pragma once

#include "server/backend/backend.h"
#include "server/service/call/call.h"

/* Sets call->resolved.keys[KM_KEY_MAIN] to the version to use or to try first, and
 * call->resolved.candidates to the versions to try. An operation calls this in its `prepare`
 * function, before it drafts anything. Errors: as km_resolve_keys. */
enum km_flow km_version_select(struct km_call *call);

/* If the back end's `result` and `error` mean that the version does not fit, and there is another
 * candidate, makes that one the call's key, clears `error` and returns true. */
bool km_version_try_next(struct km_call *call, enum km_backend_result result,
                         struct km_error *error);

/* Like km_call_backend, for the last attempt. If no version fits, the call continues on a thread
 * that may block. Errors: also BUSY, if this server lacked the current version. */
enum km_flow km_version_conclude(struct km_call *call, enum km_backend_result result,
                                 const struct km_error *error);
