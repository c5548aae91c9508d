/* SPDX-License-Identifier: Apache-2.0
 *
 * The arena: a piece of memory inside the call for what is small, a list of blocks for the rest.
 * Bytes are zeroed when they are handed out: a request that needs a block uses little of it.
 */
#include "server/util/arena.h"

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

static void keep(void *arena, void *piece)
{
    (void)arena;
    (void)piece;
}

void km_arena_init(struct km_arena *arena)
{
    arena->allocator =
        (ProtobufCAllocator){.alloc = allocate, .free = keep, .allocator_data = arena};
    arena->blocks = NULL;
    arena->used = 0;
    arena->size = 0;
    arena->is_over_limit = false;
}

void km_arena_fini(struct km_arena *arena)
{
    size_t used = arena->used;

    for (struct km_arena_block *block = arena->blocks, *next; block;
         block = next, used = SIZE_MAX) {
        next = block->next;
        km_wipe(block->data, used < block->size ? used : block->size);
        free(block);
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
    size_t room = (arena->blocks ? arena->blocks->size : sizeof(arena->first)) - arena->used;
    if (size > room || !SHARES_BLOCKS) {
        size_t want = size > BLOCK / 2 || !SHARES_BLOCKS ? size : BLOCK;
        if (want > KM_ARENA_MAX - arena->size) {
            arena->is_over_limit = true;
            return NULL;
        }

        struct km_arena_block *block = malloc(sizeof(*block) + want);
        if (!block)
            return NULL;

        arena->size += want;
        block->size = want;
        block->next = arena->blocks;
        arena->blocks = block;
        arena->used = 0;
        data = block->data;
    }

    void *piece = memset(data + arena->used, 0, size);
    arena->used += size;
    return piece;
}

void *km_arena_array(struct km_arena *arena, size_t n, size_t size)
{
    return size > 0 && n > SIZE_MAX / size ? NULL : km_arena_alloc(arena, n * size);
}
