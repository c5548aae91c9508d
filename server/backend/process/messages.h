/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for the unpacked requests and replies of both kinds of child process. Any thread.
 */
#ifndef KM_BACKEND_PROCESS_MESSAGES_H
#define KM_BACKEND_PROCESS_MESSAGES_H

#include "server/backend/process/hsm.pb-c.h"

#include <stdbool.h>

/* Wipes the fields of `request` that may hold secrets. */
void km_child_request_wipe(Kmh__Request *request);

/* Wipes and frees a reply, which may be NULL. */
void km_child_reply_free(Kmh__Reply *reply);

/* Moves an object out of a reply. The caller frees both fields of `ret`. */
void km_child_reply_take_object(Kml__Object *from, Kml__Object *ret);

/* Replaces the content of `metadata` with the version in `object`, which the child has completed.
 * False if `object` is NULL or is another object, or if memory runs out. */
bool km_child_reply_take_metadata(const Kml__Object *object, Kml__Metadata *metadata);

#endif
