/* SPDX-License-Identifier: Apache-2.0
 *
 * Remembers which servers lack a key, in a set-associative cache without locks. Entries only change
 * the order in which servers are asked, so one that racing writers have mixed up costs a round trip
 * and is then corrected.
 *
 * It is not a uthash table, which would need a lock and allocation. This one has a fixed size and
 * remains usable after a fork at any moment.
 */
#include "common/client/key_routes.h"

#include "common/util/clock.h"

#include <string.h>

#define LIFETIME_MS 10000

/* Object ids are random, so their first bytes serve as a hash. 0: not a token key. */
static uint32_t hash_key(const Kmw__Key *key)
{
    uint32_t hash = 0;

    if (key && key->id.len >= sizeof(hash))
        memcpy(&hash, key->id.data, sizeof(hash));
    return hash;
}

static uint32_t hash_request(const Kmw__Request *request)
{
    switch (request->op_case) {
    case KMW__REQUEST__OP_USE:
        return hash_key(request->use->key);
    case KMW__REQUEST__OP_KEY_DERIVE:
        return hash_key(request->key_derive->base_key);
    case KMW__REQUEST__OP_KEY_UNWRAP:
        return hash_key(request->key_unwrap->unwrapping_key);
    case KMW__REQUEST__OP_KEY_WRAP:
        return hash_key(request->key_wrap->wrapping_key);
    default:
        return 0;
    }
}

uint32_t km_key_routes_get(const struct km_key_routes *routes, const Kmw__Request *request)
{
    uint32_t key = hash_request(request);
    const struct km_key_route *bucket = routes->buckets[key % KM_KEY_ROUTE_BUCKETS];

    for (size_t i = 0; key != 0 && i < KM_KEY_ROUTE_WAYS; i++)
        if (bucket[i].key == key)
            return bucket[i].expires_ms > km_now_ms() ? bucket[i].without_key : 0;

    return 0;
}

void km_key_routes_put(struct km_key_routes *routes, const Kmw__Request *request,
                       uint32_t without_key)
{
    uint32_t key = hash_request(request);
    struct km_key_route *bucket = routes->buckets[key % KM_KEY_ROUTE_BUCKETS];
    struct km_key_route *entry = bucket;

    if (key == 0)
        return;

    /* Take the key's own entry, or else the oldest. */
    for (size_t i = 1; i < KM_KEY_ROUTE_WAYS && entry->key != key; i++)
        if (bucket[i].key == key || bucket[i].expires_ms < entry->expires_ms)
            entry = &bucket[i];

    entry->key = key;
    entry->without_key = without_key;
    entry->expires_ms = km_now_ms() + LIFETIME_MS;
}
