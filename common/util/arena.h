/* SPDX-License-Identifier: Apache-2.0
 *
 * An arena allocator for the memory of one request. All of it is wiped and freed at once,
 * because requests contain PINs and plaintext. One thread at a time.
 */
#pragma once

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>
#include <stddef.h>

#define KM_ARENA_FIRST 4096 /* bytes available without calling malloc */
/* The limit for one arena: the largest request, the largest reply, and working memory. */
#define KM_ARENA_MAX (160u * 1024 * 1024)

struct km_arena_block;
struct km_arena {
    ProtobufCAllocator allocator; /* for protobuf-c's unpack: free does nothing */
    struct km_arena_block *blocks;
    size_t used;        /* bytes used in the newest block, or else in `first` */
    size_t size;        /* bytes of all blocks */
    bool is_over_limit; /* an allocation failed because of KM_ARENA_MAX */
    _Alignas(16) unsigned char first[KM_ARENA_FIRST];
};

/* Initializes an empty arena, which must not be moved afterwards. */
void km_arena_init(struct km_arena *arena);

/* Wipes and frees all allocations, leaving the arena empty. */
void km_arena_fini(struct km_arena *arena);

/* Returns `size` zeroed bytes, or NULL when out of memory or over KM_ARENA_MAX. */
void *km_arena_alloc(struct km_arena *arena, size_t size);

/* As km_arena_alloc, for `n` elements of `size` bytes. Returns NULL if the product overflows. */
void *km_arena_array(struct km_arena *arena, size_t n, size_t size);
