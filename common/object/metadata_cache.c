/* SPDX-License-Identifier: Apache-2.0
 *
 * Caches unpacked metadata. The hash of the packed form selects one slot, and a new entry replaces
 * the slot's previous one. A hit compares all bytes, so a modified object never yields its old
 * metadata. Any thread; each slot has a mutex.
 */
#include "common/object/metadata_cache.h"

#include "common/util/hash_table.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define HASHED_LEN_MAX 32
#define SLOTS 1024u
#define CACHED_LEN_MAX 16384 /* bytes; longer metadata is not cached */

struct km_shared_metadata {
    atomic_uint refs;
    Kml__Metadata *metadata;
    size_t len;
    uint8_t packed[];
};

struct km_metadata_cache {
    struct slot {
        pthread_mutex_t lock;
        struct km_shared_metadata *shared;
    } slots[SLOTS];
};

struct km_metadata_cache *km_metadata_cache_new(void)
{
    struct km_metadata_cache *cache = calloc(1, sizeof(*cache));
    for (unsigned i = 0; cache && i < SLOTS; i++)
        pthread_mutex_init(&cache->slots[i].lock, NULL);
    return cache;
}

void km_metadata_cache_free(struct km_metadata_cache *cache)
{
    for (unsigned i = 0; cache && i < SLOTS; i++) {
        km_shared_metadata_unref(cache->slots[i].shared);
        pthread_mutex_destroy(&cache->slots[i].lock);
    }

    free(cache);
}

void km_shared_metadata_unref(struct km_shared_metadata *shared)
{
    if (!shared || atomic_fetch_sub(&shared->refs, 1) != 1)
        return;
    kml__metadata__free_unpacked(shared->metadata, NULL);
    free(shared);
}

Kml__Metadata *km_shared_metadata(const struct km_shared_metadata *shared)
{
    return shared->metadata;
}

static struct km_shared_metadata *unpack(const uint8_t *packed, size_t len)
{
    struct km_shared_metadata *shared = malloc(sizeof(*shared) + len);
    Kml__Metadata *metadata = shared ? kml__metadata__unpack(NULL, len, packed) : NULL;

    if (!metadata) {
        free(shared);
        return NULL;
    }

    atomic_init(&shared->refs, 1);
    shared->metadata = metadata;
    shared->len = len;
    memcpy(shared->packed, packed, len);
    return shared;
}

/* Hashes the first bytes only, which contain the object's id. */
static unsigned hash(const uint8_t *packed, size_t len)
{
    unsigned hashed_len = len < HASHED_LEN_MAX ? (unsigned)len : HASHED_LEN_MAX;
    unsigned value;

    HASH_VALUE(packed, hashed_len, value);
    return value;
}

struct km_shared_metadata *km_metadata_cache_get(struct km_metadata_cache *cache,
                                                 const uint8_t *packed, size_t len)
{
    struct slot *slot = &cache->slots[hash(packed, len) % SLOTS];

    pthread_mutex_lock(&slot->lock);
    struct km_shared_metadata *shared = slot->shared;

    bool is_hit = shared && shared->len == len && !memcmp(shared->packed, packed, len);
    if (is_hit)
        atomic_fetch_add(&shared->refs, 1);
    pthread_mutex_unlock(&slot->lock);
    if (is_hit)
        return shared;

    shared = unpack(packed, len);
    if (!shared || len > CACHED_LEN_MAX)
        return shared;

    atomic_fetch_add(&shared->refs, 1); /* for the cache */
    pthread_mutex_lock(&slot->lock);
    struct km_shared_metadata *old = slot->shared;
    slot->shared = shared;
    pthread_mutex_unlock(&slot->lock);
    km_shared_metadata_unref(old);
    return shared;
}
