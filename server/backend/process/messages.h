/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for the unpacked requests and replies of both kinds of child process. Any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/util/try.h"
#include "server/backend/process/hsm.pb-c.h"

#include <stdbool.h>

/* Returns a request that borrows the arguments, any of which may be NULL. */
Kmh__Request km_child_request_of(Kmh__Request__Op op, const Kml__Object *object,
                                 const struct km_mech *mech, const Kmw__Mechanism *param);

/* Wipes the fields of `request` that may hold secrets. */
void km_child_request_wipe(Kmh__Request *request);

/* Wipes and frees a reply, which may be NULL. */
void km_child_reply_free(Kmh__Reply *reply);
KM_DEFINE_CLEANUP(km_child_reply_freep, Kmh__Reply, km_child_reply_free)

/* Moves an object out of a reply. The caller frees both fields of `ret`. */
void km_child_reply_take_object(Kml__Object *from, Kml__Object *ret);

/* Replaces the content of `metadata` with the version in `object`, which the child has completed.
 * False if `object` is NULL or is another object, or if memory runs out. */
bool km_child_reply_take_metadata(const Kml__Object *object, Kml__Metadata *metadata);
