/* SPDX-License-Identifier: Apache-2.0
 *
 * The cache of loaded keys. Each shard has a mutex, a hash table keyed by the seal, and a list in
 * order of last use. An entry is in the table if and only if it is in the list. An evicted key
 * stays valid for the threads that hold a reference to it. Any thread.
 */
#include "server/backend/key_cache.h"

#include "common/util/hash_table.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/seal.h"
#include "common/object/metadata.h"

#include <assert.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>
#include <time.h>

#define SHARDS 16
#define SECRET_SHARE 8 /* one entry in this many may be a secret key */

struct entry {
    UT_hash_handle hh;
    TAILQ_ENTRY(entry) link;
    struct km_loaded_key *key;
    time_t last_used_s;

    /* The record that the key was unsealed from. Both point into `bytes`. */
    ProtobufCBinaryData metadata;
    ProtobufCBinaryData seal;
    uint8_t bytes[];
};

struct shard {
    pthread_mutex_t lock;
    struct entry *table;
    TAILQ_HEAD(, entry) lru; /* least recently used first */
    size_t n_secret;
    size_t n_with_ancestors;
};

struct km_key_cache {
    struct shard shards[SHARDS];
    size_t capacity;        /* per shard */
    size_t secret_capacity; /* per shard */
};

static time_t now_s(void)
{
    struct timespec ts;

    clock_gettime(CLOCK_MONOTONIC_COARSE, &ts);
    return ts.tv_sec;
}

static bool is_cacheable(const Kml__Object *object)
{
    return object->seal.len > KM_SEAL_OVERHEAD &&
           object->metadata.len + object->seal.len <= KM_KEY_CACHE_RECORD_MAX;
}

/* The format byte of a seal is followed by a random salt or an HMAC, so no hashing is needed. */
static uint32_t hash_of(const Kml__Object *object)
{
    uint32_t hash;

    memcpy(&hash, object->seal.data + 1, sizeof(hash));
    return hash;
}

static struct shard *lock_shard(struct km_key_cache *cache, const Kml__Object *object)
{
    struct shard *shard = &cache->shards[hash_of(object) % SHARDS];

    pthread_mutex_lock(&shard->lock);
    return shard;
}

/* --- with the shard's lock held --- */

static struct entry *find_seal(struct shard *shard, const Kml__Object *object)
{
    struct entry *entry;

    HASH_FIND_BYHASHVALUE(hh, shard->table, object->seal.data, (unsigned)object->seal.len,
                          hash_of(object) / SHARDS, entry);
    return entry;
}

static struct entry *find_record(struct shard *shard, const Kml__Object *object)
{
    struct entry *entry = find_seal(shard, object);

    return entry && km_bytes_equal(entry->metadata, object->metadata) ? entry : NULL;
}

static void insert(struct shard *shard, const Kml__Object *object, struct km_loaded_key *key)
{
    struct entry *entry = calloc(1, sizeof(*entry) + object->metadata.len + object->seal.len);

    if (!entry)
        return;

    entry->metadata = km_bytes(entry->bytes, object->metadata.len);
    entry->seal = km_bytes(entry->bytes + object->metadata.len, object->seal.len);
    memcpy(entry->metadata.data, object->metadata.data, object->metadata.len);
    memcpy(entry->seal.data, object->seal.data, object->seal.len);

    HASH_ADD_KEYPTR_BYHASHVALUE(hh, shard->table, entry->seal.data, (unsigned)entry->seal.len,
                                hash_of(object) / SHARDS, entry);
    if (!KM_HASH_WAS_ADDED(entry)) {
        free(entry);
        return;
    }

    atomic_fetch_add(&key->refs, 1);
    entry->key = key;
    entry->last_used_s = now_s();
    TAILQ_INSERT_TAIL(&shard->lru, entry, link);
    shard->n_secret += key->raw.data != NULL;
    shard->n_with_ancestors += key->has_ancestors;
}

static void evict(struct shard *shard, struct entry *entry)
{
    assert(shard->table);
    HASH_DEL(shard->table, entry);
    TAILQ_REMOVE(&shard->lru, entry, link);
    shard->n_secret -= entry->key->raw.data != NULL;
    shard->n_with_ancestors -= entry->key->has_ancestors;

    km_loaded_key_release(entry->key);
    free(entry);
}

static void enforce_capacity(const struct km_key_cache *cache, struct shard *shard)
{
    while (HASH_COUNT(shard->table) > cache->capacity)
        evict(shard, TAILQ_FIRST(&shard->lru));

    while (shard->n_secret > cache->secret_capacity) {
        struct entry *entry = TAILQ_FIRST(&shard->lru);

        while (!entry->key->raw.data)
            entry = TAILQ_NEXT(entry, link);
        evict(shard, entry);
    }
}

/* Also true if the metadata cannot be unpacked, because evicting too much is harmless. */
static bool descends_from(const struct entry *entry, const uint8_t *id)
{
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata =
        kml__metadata__unpack(NULL, entry->metadata.len, entry->metadata.data);

    for (size_t i = 0; metadata && i < metadata->n_ancestors; i++)
        if (km_bytes_equal(metadata->ancestors[i], km_bytes(id, KM_OBJECT_ID_LEN)))
            return true;
    return !metadata;
}

/* --- the interface --- */

struct km_key_cache *km_key_cache_new(size_t capacity)
{
    struct km_key_cache *cache = calloc(1, sizeof(*cache));

    if (!cache)
        return NULL;

    cache->capacity = capacity > SHARDS ? capacity / SHARDS : 1;
    cache->secret_capacity = cache->capacity > SECRET_SHARE ? cache->capacity / SECRET_SHARE : 1;

    for (int i = 0; i < SHARDS; i++) {
        pthread_mutex_init(&cache->shards[i].lock, NULL);
        TAILQ_INIT(&cache->shards[i].lru);
    }

    return cache;
}

void km_key_cache_free(struct km_key_cache *cache)
{
    if (!cache)
        return;

    km_key_cache_evict_all(cache);
    for (int i = 0; i < SHARDS; i++)
        pthread_mutex_destroy(&cache->shards[i].lock);
    free(cache);
}

struct km_loaded_key *km_key_cache_get(struct km_key_cache *cache, const Kml__Object *object)
{
    if (!is_cacheable(object))
        return NULL;

    struct shard *shard = lock_shard(cache, object);
    struct entry *entry = find_record(shard, object);
    struct km_loaded_key *key = NULL;

    if (entry) {
        TAILQ_REMOVE(&shard->lru, entry, link);
        TAILQ_INSERT_TAIL(&shard->lru, entry, link);
        entry->last_used_s = now_s();
        key = entry->key;
        atomic_fetch_add(&key->refs, 1);
    }

    pthread_mutex_unlock(&shard->lock);
    return key;
}

void km_key_cache_put(struct km_key_cache *cache, const Kml__Object *object,
                      struct km_loaded_key *key)
{
    if (!is_cacheable(object))
        return;

    struct shard *shard = lock_shard(cache, object);

    /* Another thread may have loaded the same key concurrently. */
    if (!find_seal(shard, object)) {
        insert(shard, object, key);
        enforce_capacity(cache, shard);
    }

    pthread_mutex_unlock(&shard->lock);
}

void km_key_cache_evict(struct km_key_cache *cache, const Kml__Object *object)
{
    if (!is_cacheable(object))
        return;

    struct shard *shard = lock_shard(cache, object);
    struct entry *entry = find_record(shard, object);

    if (entry)
        evict(shard, entry);
    pthread_mutex_unlock(&shard->lock);
}

void km_key_cache_evict_with_descendants(struct km_key_cache *cache, const Kml__Object *object)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(object);

    km_key_cache_evict(cache, object);
    if (!metadata || metadata->id.len != KM_OBJECT_ID_LEN || metadata->is_session)
        return;

    for (int i = 0; i < SHARDS; i++) {
        struct shard *shard = &cache->shards[i];

        pthread_mutex_lock(&shard->lock);
        struct entry *entry = TAILQ_FIRST(&shard->lru);
        while (entry && shard->n_with_ancestors > 0) {
            struct entry *next = TAILQ_NEXT(entry, link);

            if (entry->key->has_ancestors && descends_from(entry, metadata->id.data))
                evict(shard, entry);
            entry = next;
        }

        pthread_mutex_unlock(&shard->lock);
    }
}

static void evict_used_before(struct km_key_cache *cache, time_t limit_s)
{
    for (int i = 0; i < SHARDS; i++) {
        struct shard *shard = &cache->shards[i];

        pthread_mutex_lock(&shard->lock);
        /* NOLINTBEGIN(clang-analyzer-unix.Malloc): it misses that TAILQ_REMOVE moves the head */
        while (!TAILQ_EMPTY(&shard->lru) && TAILQ_FIRST(&shard->lru)->last_used_s < limit_s)
            evict(shard, TAILQ_FIRST(&shard->lru));
        /* NOLINTEND(clang-analyzer-unix.Malloc) */
        pthread_mutex_unlock(&shard->lock);
    }
}

void km_key_cache_evict_idle(struct km_key_cache *cache, unsigned idle_s)
{
    evict_used_before(cache, now_s() - (time_t)idle_s);
}

void km_key_cache_evict_all(struct km_key_cache *cache)
{
    evict_used_before(cache, LONG_MAX);
}

size_t km_key_cache_count(struct km_key_cache *cache)
{
    size_t n = 0;

    for (int i = 0; i < SHARDS; i++) {
        pthread_mutex_lock(&cache->shards[i].lock);
        n += HASH_COUNT(cache->shards[i].table);
        pthread_mutex_unlock(&cache->shards[i].lock);
    }

    return n;
}
