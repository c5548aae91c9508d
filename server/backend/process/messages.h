/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for the unpacked requests and replies of both kinds of child process. Any thread.
 */
#pragma once

#include "common/util/try.h"
#include "server/backend/process/hsm.pb-c.h"
#include "server/backend/request.h"

#include <stdbool.h>

/* Wipes the fields of `request` that may hold secrets. */
void km_child_request_wipe(Kmh__Request *request);

/* Wipes and frees a reply, which may be NULL. */
void km_child_reply_free(Kmh__Reply *reply);
KM_DEFINE_CLEANUP(km_child_reply_freep, Kmh__Reply, km_child_reply_free)

/* Moves the data out of a reply. The caller wipes and frees it. */
ProtobufCBinaryData km_child_reply_take_data(Kmh__Reply *reply);

/* Moves the records that `request` creates, if any, from its successful reply to the array `ret`,
 * and completes its drafts; see km_backend_call. False if the reply has other records than those,
 * or if memory runs out. */
bool km_child_reply_take_objects(Kmh__Reply *reply, const Kmh__Request *request, Kml__Object *ret);
