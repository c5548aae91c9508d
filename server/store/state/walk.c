/* SPDX-License-Identifier: Apache-2.0
 *
 * Visits all objects a page at a time, so that the store's lock is only held briefly. Any thread.
 */
#include "server/store/store.h"

#include "common/util/try.h"
#include "server/store/store_trash.h"

#include <string.h>

#define PAGE_OBJECTS 64
#define TRASH_SLOT UINT64_MAX /* in a km_walk_position */

static bool walk_token_from(struct km_store *store, const uint8_t token[KM_ID_LEN],
                            struct km_walk_position *position, km_visit_fn *visit, void *arg)
{
    const struct km_object *page[PAGE_OBJECTS];
    bool has_more = true;
    bool continues = true;

    while (has_more && continues) {
        const uint8_t *after = position->has_last_id ? position->last_id : NULL;
        size_t n = km_store_find(store, token, NULL, 0, true /* with_private */, after, page,
                                 PAGE_OBJECTS, &has_more);

        for (size_t i = 0; i < n; i++) {
            continues = continues && visit(arg, page[i]);
            if (continues) {
                memcpy(position->last_id, page[i]->id, KM_ID_LEN);
                position->has_last_id = true;
            }
            km_object_unref(page[i]);
        }
    }

    return continues;
}

bool km_store_walk_token(struct km_store *store, const uint8_t token[KM_ID_LEN], km_visit_fn *visit,
                         void *arg)
{
    return walk_token_from(store, token, &(struct km_walk_position){0}, visit, arg);
}

/* Sets `*ret_is_complete` unless `visit` has ended the walk. */
static enum km_err walk_tokens_from(struct km_store *store, struct km_walk_position *position,
                                    km_visit_fn *visit, void *arg, bool *ret_is_complete)
{
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    size_t n = 0;

    KM_TRY(km_store_tokens(store, &tokens, &n));

    for (size_t i = 0; i < n; i++) {
        if (tokens[i].slot > position->slot)
            *position = (struct km_walk_position){.slot = tokens[i].slot};
        if (tokens[i].slot == position->slot &&
            !walk_token_from(store, tokens[i].id, position, visit, arg))
            return KM_OK;
    }

    *ret_is_complete = true;
    return KM_OK;
}

static bool walk_trash_from(struct km_store *store, struct km_walk_position *position,
                            km_visit_fn *visit, void *arg)
{
    if (position->slot != TRASH_SLOT)
        *position = (struct km_walk_position){.slot = TRASH_SLOT};

    for (;;) {
        KM_CLEANUP(km_trashed_fini) struct km_trashed next = {0};

        if (!km_store_next_trashed(store, position->has_last_id ? position->last_id : NULL, &next))
            return true;
        if (!visit(arg, next.object))
            return false;

        memcpy(position->last_id, next.object->id, KM_ID_LEN);
        position->has_last_id = true;
    }
}

enum km_err km_store_walk_from(struct km_store *store, struct km_walk_position *position,
                               km_visit_fn *visit, void *arg)
{
    bool is_past_tokens = false;

    KM_TRY(walk_tokens_from(store, position, visit, arg, &is_past_tokens));
    if (is_past_tokens && walk_trash_from(store, position, visit, arg))
        *position = (struct km_walk_position){0};
    return KM_OK;
}

enum km_err km_store_walk(struct km_store *store, km_visit_fn *visit, void *arg)
{
    return walk_tokens_from(store, &(struct km_walk_position){0}, visit, arg, &(bool){false});
}
