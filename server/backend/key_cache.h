/* SPDX-License-Identifier: Apache-2.0
 *
 * Keys that were unsealed, kept for their next use. A key is found by its seal's salt, which no
 * other seal has, and is given out only if metadata and seal are byte for byte those that it was
 * unsealed with, so a hit proves as much as unsealing again. Any thread: sixteen shards, each with
 * a lock that is held for a lookup.
 */
#ifndef KM_BACKEND_KEY_CACHE_H
#define KM_BACKEND_KEY_CACHE_H

#include "server/backend/loaded_key.h"
#include "server/object/object.pb-c.h"

#define KM_KEY_CACHE_RECORD_MAX \
    16384 /* bytes of metadata and seal; a larger key is unsealed for each use */

struct km_key_cache;

/* About `capacity` keys; of secret keys, which take a locked page each, an eighth of it. NULL: no
 * memory. */
struct km_key_cache *km_key_cache_new(size_t capacity);
void km_key_cache_free(struct km_key_cache *cache);
/* A reference to the key of this record, or NULL. */
struct km_loaded_key *km_key_cache_get(struct km_key_cache *cache, const Kml__Object *object);
/* Remembers `key`, which was unsealed from `object`; the cache takes its own reference. Without
 * memory for it, it is just not kept. */
void km_key_cache_put(struct km_key_cache *cache, const Kml__Object *object,
                      struct km_loaded_key *key);
/* Drops the key of this record, if it is there. */
void km_key_cache_evict(struct km_key_cache *cache, const Kml__Object *object);
/* Drops every key whose record names the object `id` (16 bytes) as an ancestor: session keys, which
 * have no record in the store. */
void km_key_cache_evict_descendants(struct km_key_cache *cache, const uint8_t *id);
/* Drops keys that nobody used for `seconds`; 0: all. */
void km_key_cache_evict_idle(struct km_key_cache *cache, unsigned seconds);
/* How many are kept now. */
size_t km_key_cache_count(struct km_key_cache *cache);

#endif
