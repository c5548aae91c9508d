/* SPDX-License-Identifier: Apache-2.0
 *
 * What a resolved KeySetState request would change. Runs on the call's thread.
 */
#ifndef KM_SERVICE_OPS_KEY_STATE_H
#define KM_SERVICE_OPS_KEY_STATE_H

#include "server/service/call.h"

/* Visits a current state. `key` is borrowed. It is NULL for the state of a fingerprint, which also
 * applies to keys that are imported or unwrapped later. */
typedef void km_key_state_fn(void *arg, Kml__KeyStatus status, struct km_fingerprint fingerprint,
                             const struct km_object *key);

/* Returns the state that the request sets. */
Kml__KeyStatus km_key_state_wanted(const struct km_call *call);

/* Visits the keys that the request names and all their copies. Each fingerprint follows its keys.
 */
void km_key_state_each(const struct km_call *call, km_key_state_fn *visit, void *arg);

#endif
