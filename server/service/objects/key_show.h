/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes a key or secret with its versions. A description lives as long as the call.
 */
#pragma once

#include "server/service/call/call.h"

/* Answers `in` for `key`. Errors: CKR_OBJECT_HANDLE_INVALID; out of memory. */
enum km_flow km_show_key(struct km_call *call, const Kmw__KeyShow *in,
                         const struct km_resolved_object *key, Kmw__KeyShowReply **ret);

/* Sets `*ret` to what the request `in` would return for the object `id`, which the call has found.
 * Leaves it unchanged if the caller must send that request itself. */
enum km_flow km_show_found_key(struct km_call *call, const Kmw__KeyShow *in,
                               const uint8_t id[KM_ID_LEN], Kmw__KeyShowReply **ret);
