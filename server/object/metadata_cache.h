/* SPDX-License-Identifier: Apache-2.0
 *
 * Heads of stored objects, unpacked: a key that is used often is not read anew for each use, which
 * costs a quarter of a P-256 signature. Any thread.
 */
#ifndef KM_OBJECT_METADATA_CACHE_H
#define KM_OBJECT_METADATA_CACHE_H

#include "server/object/object.pb-c.h"

#include <stddef.h>
#include <stdint.h>

struct km_metadata_cache;
struct km_shared_metadata; /* immutable */

/* NULL: out of memory. */
struct km_metadata_cache *km_metadata_cache_new(void);
/* References that were given out stay good. NULL is fine. */
void km_metadata_cache_free(struct km_metadata_cache *heads);

/* A reference to the metadata whose packed bytes are these. NULL: out of memory, or they are no
 * metadata. */
struct km_shared_metadata *km_metadata_cache_get(struct km_metadata_cache *heads,
                                                 const uint8_t *packed, size_t len);
void km_shared_metadata_unref(struct km_shared_metadata *shared);
/* Borrowed, and not to be changed. */
Kml__Metadata *km_shared_metadata(const struct km_shared_metadata *shared);

#endif
