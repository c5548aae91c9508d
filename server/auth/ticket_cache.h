/* SPDX-License-Identifier: Apache-2.0
 *
 * Remembers the tickets whose MAC and proof this server has verified, so that most requests need no
 * MAC from the back end. It does not replace km_ticket_is_valid. Any thread.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct km_ticket_cache;

/* Returns an empty cache of a fixed size, or NULL if out of memory. */
struct km_ticket_cache *km_ticket_cache_new(void);

/* Frees a cache, which may be NULL. */
void km_ticket_cache_free(struct km_ticket_cache *cache);

/* Adds an encoded ticket, which may evict another. `version` is the km_store_cluster_version from
 * before the ticket was verified; it changes with the master key state. */
void km_ticket_cache_add(struct km_ticket_cache *cache, uint64_t version, const uint8_t *ticket,
                         size_t len);

/* True if the cache holds this ticket with this `version`. Compares in constant time. */
bool km_ticket_cache_has(struct km_ticket_cache *cache, uint64_t version, const uint8_t *ticket,
                         size_t len);
