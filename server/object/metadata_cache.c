/* SPDX-License-Identifier: Apache-2.0
 *
 * One place for each object, found by its bytes: a newcomer takes the place of who had it. What is found is compared
 * whole, so a head that was changed in the store is never mistaken for the old one.
 */
#include "server/object/metadata_cache.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define PLACES 1024u
#define CACHED_LEN_MAX 16384 /* bytes; a larger head is unpacked for each use */

struct km_shared_head {
    atomic_uint refs;
    Kml__Head *head;
    size_t len;
    uint8_t packed[];
};

struct km_heads {
    struct place {
        pthread_mutex_t lock;
        struct km_shared_head *shared;
    } places[PLACES];
};

struct km_heads *km_heads_new(void)
{
    struct km_heads *heads = calloc(1, sizeof(*heads));
    for (unsigned i = 0; heads && i < PLACES; i++)
        pthread_mutex_init(&heads->places[i].lock, NULL);
    return heads;
}

void km_heads_free(struct km_heads *heads)
{
    for (unsigned i = 0; heads && i < PLACES; i++) {
        km_shared_head_unref(heads->places[i].shared);
        pthread_mutex_destroy(&heads->places[i].lock);
    }
    free(heads);
}

void km_shared_head_unref(struct km_shared_head *shared)
{
    if (!shared || atomic_fetch_sub(&shared->refs, 1) != 1)
        return;
    kml__head__free_unpacked(shared->head, NULL);
    free(shared);
}

Kml__Head *km_shared_head(const struct km_shared_head *shared)
{
    return shared->head;
}

static struct km_shared_head *unpack(const uint8_t *packed, size_t len)
{
    struct km_shared_head *shared = malloc(sizeof(*shared) + len);
    Kml__Head *head = shared ? kml__head__unpack(NULL, len, packed) : NULL;
    if (!head) {
        free(shared);
        return NULL;
    }
    atomic_init(&shared->refs, 1);
    shared->head = head;
    shared->len = len;
    memcpy(shared->packed, packed, len);
    return shared;
}

/* FNV-1a over the first bytes, where the object's id is. */
static uint32_t hash(const uint8_t *packed, size_t len)
{
    uint32_t h = 2166136261u;
    for (size_t i = 0; i < len && i < 32; i++)
        h = (h ^ packed[i]) * 16777619u;
    return h ^ h >> 16;
}

struct km_shared_head *km_heads_get(struct km_heads *heads, const uint8_t *packed, size_t len)
{
    struct place *place = &heads->places[hash(packed, len) % PLACES];
    struct km_shared_head *shared, *old;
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
    km_shared_head_unref(old);
    return shared;
}
