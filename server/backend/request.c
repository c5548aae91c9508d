/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of the back ends' operations, which the router and both supervisors read. No state; any
 * thread.
 */
#include "server/backend/request.h"

#include "common/util/array.h"

#include <assert.h>

#define OP(name) [KMH__REQUEST__OP__##name]
#define USES_RECORD (KM_REQUEST_CHECKS_SETS | KM_REQUEST_REPEATS_IF_FULL)
#define NEW_KEY (USES_RECORD | KM_REQUEST_CREATES | KM_REQUEST_NEEDS_CURRENT_SET)

/* These may sign with a slow, client-supplied RSA key. */
#define NEW_RECORD (USES_RECORD | KM_REQUEST_CREATES | KM_REQUEST_KEEPS_DRAFTS | KM_REQUEST_IS_SLOW)

/* Checking a client's RSA key takes about as long as generating one. */
#define IMPORTED_KEY (NEW_KEY | KM_REQUEST_IMPORTS | KM_REQUEST_IS_SLOW)

static const struct km_request_row rows[] = {
    OP(USE) = {KM_ROUTE_BY_KEY, KM_REQUEST_CHECKS_SETS, NULL},
    OP(GENERATE) = {KM_ROUTE_BY_DRAFT, NEW_KEY, NULL},
    OP(IMPORT) = {KM_ROUTE_BY_DRAFT, IMPORTED_KEY, NULL},
    OP(RESEAL) = {KM_ROUTE_BY_KEY, NEW_RECORD, NULL},
    OP(DERIVE) = {KM_ROUTE_BY_KEY, NEW_KEY | KM_REQUEST_MAY_REVEAL, NULL},
    OP(WRAP) = {KM_ROUTE_BY_ANY_KEY, USES_RECORD, NULL},
    OP(UNWRAP) = {KM_ROUTE_BY_KEY, IMPORTED_KEY | KM_REQUEST_MAY_REVEAL, NULL},
    OP(FORGET) = {KM_ROUTE_BY_KEY, KM_REQUEST_IS_DEFERRED, NULL},
    OP(REVEAL) = {KM_ROUTE_BY_KEY, 0, "the value of an HSM key cannot be read"},
    OP(ENCAPSULATE) = {KM_ROUTE_BUILTIN, KM_REQUEST_CREATES, NULL},
    OP(DECAPSULATE) = {KM_ROUTE_BY_KEY, KM_REQUEST_CREATES,
                       "HSM keys do not support decapsulation"},

    /* PIN verifiers, tickets and request hashes must be equal on servers with and without an HSM.
     */
    OP(MAC) = {KM_ROUTE_BUILTIN, 0, NULL},

    /* These go to km_router_hsm, and so need no route. The last three search the whole token, or
     * make dozens of PKCS#11 calls. */
    OP(REWRAP) = {.flags = NEW_RECORD | KM_REQUEST_NEEDS_CURRENT_SET},
    OP(ADOPT) = {.flags = NEW_KEY},
    OP(DESTROY) = {.flags = KM_REQUEST_IS_DEFERRED},
    OP(LIST) = {.flags = KM_REQUEST_IS_SLOW},
    OP(DESCRIBE) = {.flags = KM_REQUEST_IS_SLOW},
    OP(RETIRE) = {.flags = KM_REQUEST_IS_SLOW},
};

Kmh__Request km_backend_request(Kmh__Request__Op op, const Kml__Object *object,
                                const struct km_mech *mech, const Kmw__Mechanism *param)
{
    Kmh__Request request = KMH__REQUEST__INIT;

    request.op = op;
    request.object = (Kml__Object *)object;
    request.param = (Kmw__Mechanism *)param;
    if (mech)
        request.mechanism = mech->type;
    return request;
}

const struct km_request_row *km_request_row(const Kmh__Request *request)
{
    static const struct km_request_row none;

    return (size_t)request->op < KM_COUNT(rows) ? &rows[request->op] : &none;
}

bool km_request_has(const Kmh__Request *request, enum km_request_flag flag)
{
    return (km_request_row(request)->flags & flag) != 0;
}

size_t km_request_drafts(const Kmh__Request *request, Kml__Metadata *ret[KM_REQUEST_DRAFTS_MAX])
{
    size_t n = 0;

    assert(request->n_more_metadata < KM_REQUEST_DRAFTS_MAX);
    ret[n++] = request->metadata;
    if (request->op == KMH__REQUEST__OP__GENERATE && request->public_metadata)
        ret[n++] = request->public_metadata;
    for (size_t i = 0; request->op == KMH__REQUEST__OP__DERIVE && i < request->n_more_metadata; i++)
        ret[n++] = request->more_metadata[i];
    return n;
}
