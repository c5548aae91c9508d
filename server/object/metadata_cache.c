/* SPDX-License-Identifier: Apache-2.0
 *
 * One place for each object, found by its bytes: a newcomer takes the place of who had it. What is
 * found is compared whole, so a metadata that was changed in the store is never mistaken for the
 * old one.
 */
#include "server/object/metadata_cache.h"

#include "common/util/hash_table.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define HASHED_LEN_MAX 32
#define PLACES 1024u
#define CACHED_LEN_MAX 16384 /* bytes; a larger metadata is unpacked for each use */

struct km_shared_metadata {
    atomic_uint refs;
    Kml__Metadata *metadata;
    size_t len;
    uint8_t packed[];
};

struct km_metadata_cache {
    struct place {
        pthread_mutex_t lock;
        struct km_shared_metadata *shared;
    } places[PLACES];
};

struct km_metadata_cache *km_metadata_cache_new(void)
{
    struct km_metadata_cache *heads = calloc(1, sizeof(*heads));
    for (unsigned i = 0; heads && i < PLACES; i++)
        pthread_mutex_init(&heads->places[i].lock, NULL);
    return heads;
}

void km_metadata_cache_free(struct km_metadata_cache *heads)
{
    for (unsigned i = 0; heads && i < PLACES; i++) {
        km_shared_metadata_unref(heads->places[i].shared);
        pthread_mutex_destroy(&heads->places[i].lock);
    }

    free(heads);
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

struct km_shared_metadata *km_metadata_cache_get(struct km_metadata_cache *heads,
                                                 const uint8_t *packed, size_t len)
{
    struct place *place = &heads->places[hash(packed, len) % PLACES];
    struct km_shared_metadata *shared;
    struct km_shared_metadata *old;

    pthread_mutex_lock(&place->lock);
    shared = place->shared;

    bool is_there = shared && shared->len == len && !memcmp(shared->packed, packed, len);
    if (is_there)
        atomic_fetch_add(&shared->refs, 1);
    pthread_mutex_unlock(&place->lock);
    if (is_there || !(shared = unpack(packed, len)))
        return is_there ? shared : NULL;
    if (len > CACHED_LEN_MAX)
        return shared;

    atomic_fetch_add(&shared->refs, 1); /* for the cache */
    pthread_mutex_lock(&place->lock);
    old = place->shared;
    place->shared = shared;
    pthread_mutex_unlock(&place->lock);
    km_shared_metadata_unref(old);
    return shared;
}
