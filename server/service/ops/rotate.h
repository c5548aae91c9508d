/* SPDX-License-Identifier: Apache-2.0
 *
 * What a resolved KeyRotate or KeyRetire request would revoke. Runs on the call's thread.
 */
#ifndef KM_SERVICE_OPS_ROTATE_H
#define KM_SERVICE_OPS_ROTATE_H

#include "server/service/call.h"

/* Returns the secret or private key (borrowed) of the version that the request revokes, and stores
 * its new state in `ret_status`. Returns NULL if the request revokes nothing. */
const struct km_resolved_object *km_rotate_revoked_version(const struct km_call *call,
                                                           Kml__KeyStatus *ret_status);

#endif
