/* SPDX-License-Identifier: Apache-2.0
 *
 * Remembers, for each key, the servers whose HSM does not hold it, so that they are asked last.
 * An entry expires after a few seconds, since the key may be copied there. Any thread; survives
 * fork.
 */
#pragma once

#include "common/wire/wire.pb-c.h"

#include <stdatomic.h>

#define KM_KEY_ROUTE_BUCKETS 256
#define KM_KEY_ROUTE_WAYS 8

struct km_key_route {
    _Atomic uint32_t key;
    _Atomic uint32_t without_key;
    _Atomic int64_t expires_ms;
};

/* Zeroed: empty. */
struct km_key_routes {
    struct km_key_route buckets[KM_KEY_ROUTE_BUCKETS][KM_KEY_ROUTE_WAYS];
};

/* Returns the servers that lack the request's keys, one bit for each; 0 if none is known to. */
uint32_t km_key_routes_get(const struct km_key_routes *routes, const Kmw__Request *request);

/* Replaces that set. Does nothing for a request that uses no token key. */
void km_key_routes_put(struct km_key_routes *routes, const Kmw__Request *request,
                       uint32_t without_key);
