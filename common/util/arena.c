/* SPDX-License-Identifier: Apache-2.0
 *
 * Allocations come from a buffer inside the arena first, and then from a list of heap blocks.
 * Memory is zeroed only when it is allocated, because most requests use little of a block. One
 * thread at a time.
 */
#include "common/util/arena.h"

#include "common/util/secret.h"

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define BLOCK 16384
#define ALIGN 16

/* ASan cannot see an overflow within a block, so test builds give each allocation its own. */
#if defined(__SANITIZE_ADDRESS__) || defined(KM_FUZZING)
#define SHARES_BLOCKS false
#else
#define SHARES_BLOCKS true
#endif

struct km_arena_block {
    struct km_arena_block *next;
    size_t size;
    _Alignas(ALIGN) unsigned char data[];
};

static void *allocate(void *arena, size_t size)
{
    return km_arena_alloc(arena, size);
}

static void free_nothing(void *arena, void *memory)
{
    (void)arena;
    (void)memory;
}

void km_arena_init(struct km_arena *arena)
{
    arena->allocator =
        (ProtobufCAllocator){.alloc = allocate, .free = free_nothing, .allocator_data = arena};
    arena->blocks = NULL;
    arena->used = 0;
    arena->size = 0;
    arena->is_over_limit = false;
}

void km_arena_fini(struct km_arena *arena)
{
    size_t used = arena->used;
    struct km_arena_block *block = arena->blocks;

    /* Only the newest block's use is known, so older ones are wiped completely. */
    while (block) {
        struct km_arena_block *next = block->next;

        km_wipe(block->data, used < block->size ? used : block->size);
        free(block);
        block = next;
        used = SIZE_MAX;
    }

    km_wipe(arena->first, arena->blocks ? sizeof(arena->first) : used);
    km_arena_init(arena);
}

void *km_arena_alloc(struct km_arena *arena, size_t size)
{
    if (size > SIZE_MAX / 2)
        return NULL;
    if (SHARES_BLOCKS)
        size = (size + ALIGN - 1) & ~(size_t)(ALIGN - 1);

    unsigned char *data = arena->blocks ? arena->blocks->data : arena->first;
    size_t available = (arena->blocks ? arena->blocks->size : sizeof(arena->first)) - arena->used;
    if (size > available || !SHARES_BLOCKS) {
        size_t block_size = size > BLOCK / 2 || !SHARES_BLOCKS ? size : BLOCK;
        if (block_size > KM_ARENA_MAX - arena->size) {
            arena->is_over_limit = true;
            return NULL;
        }

        struct km_arena_block *block = malloc(sizeof(*block) + block_size);
        if (!block)
            return NULL;

        arena->size += block_size;
        block->size = block_size;
        block->next = arena->blocks;
        arena->blocks = block;
        arena->used = 0;
        data = block->data;
    }

    void *memory = memset(data + arena->used, 0, size);
    arena->used += size;
    return memory;
}

void *km_arena_array(struct km_arena *arena, size_t n, size_t size)
{
    return size > 0 && n > SIZE_MAX / size ? NULL : km_arena_alloc(arena, n * size);
}
