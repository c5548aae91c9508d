/* SPDX-License-Identifier: Apache-2.0
 *
 * A cache of loaded keys. A lookup succeeds only if the metadata and the seal are identical to
 * those that the key was loaded from, so a hit authenticates the record as well as unsealing it
 * would. Any thread.
 */
#pragma once

#include "common/plaintext/loaded_key.h"
#include "common/object/object.pb-c.h"

/* Bytes of metadata plus seal. A larger key is not cached. */
#define KM_KEY_CACHE_RECORD_MAX 16384

struct km_key_cache;

/* Returns a cache for about `capacity` keys, or NULL if out of memory. At most an eighth of them
 * are secret keys, because each of those occupies a locked page. */
struct km_key_cache *km_key_cache_new(size_t capacity);

/* Frees the cache, which may be NULL. References that callers hold remain valid. */
void km_key_cache_free(struct km_key_cache *cache);

/* Returns a new reference to the key of this record, or NULL if it is not cached. */
struct km_loaded_key *km_key_cache_get(struct km_key_cache *cache, const Kml__Object *object);

/* Caches `key`, which was loaded from `object`. The cache takes its own reference. If memory is
 * short, the key is not cached. */
void km_key_cache_put(struct km_key_cache *cache, const Kml__Object *object,
                      struct km_loaded_key *key);

/* Evicts the key of this record, if it is cached. */
void km_key_cache_evict(struct km_key_cache *cache, const Kml__Object *object);

/* Also evicts every key whose metadata lists this object as an ancestor. These are session keys,
 * which have no record in the store. */
void km_key_cache_evict_with_descendants(struct km_key_cache *cache, const Kml__Object *object);

/* Evicts the keys that have not been used for `idle_s` seconds. */
void km_key_cache_evict_idle(struct km_key_cache *cache, unsigned idle_s);

/* Evicts all keys. */
void km_key_cache_evict_all(struct km_key_cache *cache);

/* Returns the number of cached keys. */
size_t km_key_cache_count(struct km_key_cache *cache);
