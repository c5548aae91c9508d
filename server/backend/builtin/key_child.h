/* SPDX-License-Identifier: Apache-2.0
 *
 * The key process: the only process of a server that has the master key and the built-in back end's
 * keys. key_backend.h is its counterpart in the network process.
 */
#pragma once

#include "server/backend/backend.h"
#include "server/backend/process/channel.h"
#include "server/backend/process/hsm.pb-c.h"

/* A reply, and the storage that it points to. */
struct km_key_reply {
    Kmh__Reply message;
    struct km_error error;
    Kml__Object objects[KM_REQUEST_DRAFTS_MAX];
    Kml__Object *object_list[KM_REQUEST_DRAFTS_MAX];
};

/* Checks `request`, which may be hostile, and executes it on `builtin` (km_builtin_open). Its
 * metadata is completed in place. Call km_key_reply_fini on `ret` afterwards. Any thread. */
void km_key_child_execute(struct km_backend *builtin, Kmh__Request *request,
                          struct km_key_reply *ret);

/* Wipes and frees what `reply` owns. */
void km_key_reply_fini(struct km_key_reply *reply);

/* Executes the requests on `channel` with the back end `builtin`, until the channel is closed. */
void km_key_child_serve(void *builtin, struct km_ipc_channel *channel);
