/* SPDX-License-Identifier: Apache-2.0
 *
 * What a prepared request to destroy a key, or to cancel that, would do. The objects that it
 * changes are call->affected. Runs on the call's thread.
 */
#ifndef KM_SERVICE_OPS_DESTROY_H
#define KM_SERVICE_OPS_DESTROY_H

#include "server/service/call.h"

struct km_destruction_plan {
    const struct km_resolved_object *named; /* the object that the request names */
    bool is_whole_key;                      /* it applies to all versions */
    uint64_t wait_ms;                       /* 0: the objects are erased at once */

    /* Of the key's kml.Series when the objects were chosen; 0 if there was none: */
    uint32_t newest;
    uint32_t current;
};

#endif
