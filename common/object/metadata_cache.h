/* SPDX-License-Identifier: Apache-2.0
 *
 * A cache of unpacked metadata, so that a frequently used key is not unpacked for every request.
 * Any thread.
 */
#pragma once

#include "common/object/object.pb-c.h"

#include <stddef.h>
#include <stdint.h>

struct km_metadata_cache;
struct km_shared_metadata; /* immutable and reference-counted */

/* Returns an empty cache, or NULL if out of memory. */
struct km_metadata_cache *km_metadata_cache_new(void);

/* Frees the cache, which may be NULL. References that callers hold remain valid. */
void km_metadata_cache_free(struct km_metadata_cache *cache);

/* Returns a new reference to the unpacked form of `packed`, or NULL if it is malformed or memory is
 * short. */
struct km_shared_metadata *km_metadata_cache_get(struct km_metadata_cache *cache,
                                                 const uint8_t *packed, size_t len);

/* Releases a reference. `shared` may be NULL. */
void km_shared_metadata_unref(struct km_shared_metadata *shared);

/* Returns the metadata, which is borrowed from `shared` and must not be modified. */
Kml__Metadata *km_shared_metadata(const struct km_shared_metadata *shared);
