/* SPDX-License-Identifier: Apache-2.0
 *
 * Heads of stored objects, unpacked: a key that is used often is not read anew for each use, which costs a quarter of a
 * P-256 signature. Any thread.
 */
#ifndef KM_OBJECT_METADATA_CACHE_H
#define KM_OBJECT_METADATA_CACHE_H

#include "server/store/log.pb-c.h"

#include <stddef.h>
#include <stdint.h>

struct km_heads;
struct km_shared_head; /* immutable */

/* NULL: out of memory. */
struct km_heads *km_heads_new(void);
/* References that were given out stay good. NULL is fine. */
void km_heads_free(struct km_heads *heads);

/* A reference to the head whose packed bytes are these. NULL: out of memory, or they are no head. */
struct km_shared_head *km_heads_get(struct km_heads *heads, const uint8_t *packed, size_t len);
void km_shared_head_unref(struct km_shared_head *shared);
/* Borrowed, and not to be changed. */
Kml__Head *km_shared_head(const struct km_shared_head *shared);

#endif
