/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the requests to a back end (request.proto), and says how the network process treats each
 * operation. No state; any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "server/backend/request.pb-c.h"

#include <stddef.h>

#define KM_REQUEST_DRAFTS_MAX 16 /* objects that one request can create */

/* Where the router sends a request. */
enum km_route {
    KM_ROUTE_BY_KEY, /* to the back end that sealed `object`; without one, to the built-in one */
    KM_ROUTE_BY_ANY_KEY, /* to the HSM if it sealed `object` or `other` */
    KM_ROUTE_BY_DRAFT,   /* to the back end that `metadata` names */
    KM_ROUTE_BUILTIN,
};

enum km_request_flag {
    KM_REQUEST_CREATES = 1 << 0,      /* the reply has a record for each draft */
    KM_REQUEST_KEEPS_DRAFTS = 1 << 1, /* and the drafts are not completed */

    /* The others apply only to an HSM. */
    KM_REQUEST_CHECKS_SETS = 1 << 2,       /* the HSM's key sets must match the log */
    KM_REQUEST_NEEDS_CURRENT_SET = 1 << 3, /* and include the current one, which it uses */
    KM_REQUEST_MAY_REVEAL = 1 << 4,        /* a readable key comes as its value, not as a record */
    KM_REQUEST_REPEATS_IF_FULL = 1 << 5,   /* once, after the child has emptied its key cache */
    KM_REQUEST_IS_SLOW = 1 << 6,           /* it gets the long timeout */
    KM_REQUEST_IMPORTS = 1 << 7,           /* it excuses the delay of other requests */
    KM_REQUEST_IS_DEFERRED = 1 << 8,       /* if the HSM is busy, it is sent later */
};

struct km_request_row {
    enum km_route route;
    unsigned flags;          /* enum km_request_flag */
    const char *hsm_refusal; /* if no HSM performs the operation, the reason */
};

/* Returns a request that borrows the arguments, any of which may be NULL. */
Kmh__Request km_backend_request(Kmh__Request__Op op, const Kml__Object *object,
                                const struct km_mech *mech, const Kmw__Mechanism *param);

/* Returns the row of the request's operation, or a row of zeros if it has none. */
const struct km_request_row *km_request_row(const Kmh__Request *request);

/* True if the request's operation has `flag`. */
bool km_request_has(const Kmh__Request *request, enum km_request_flag flag);

/* Lists the metadata of the objects that `request` creates, in the order of their records:
 * `metadata`, then `public_metadata` (GENERATE) or `more_metadata` (DERIVE). Returns their number.
 * The request must not have more than KM_REQUEST_DRAFTS_MAX; see km_guard_check. */
size_t km_request_drafts(const Kmh__Request *request, Kml__Metadata *ret[KM_REQUEST_DRAFTS_MAX]);
