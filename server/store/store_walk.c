/* SPDX-License-Identifier: Apache-2.0
 *
 * Visits all objects a page at a time, so that the store's lock is only held briefly. Any thread.
 */
#include "server/store/store.h"

#include <stdlib.h>
#include <string.h>

#define PAGE_OBJECTS 64

Kml__Object km_object_record(const struct km_object *object)
{
    Kml__Object record = KML__OBJECT__INIT;

    record.metadata =
        (ProtobufCBinaryData){object->metadata_len, (uint8_t *)(uintptr_t)object->metadata};
    record.seal = (ProtobufCBinaryData){object->seal_len, (uint8_t *)(uintptr_t)object->seal};
    return record;
}

bool km_store_walk_token(struct km_store *store, const uint8_t token[KM_ID_LEN], km_visit_fn *visit,
                         void *arg)
{
    const struct km_object *page[PAGE_OBJECTS];
    uint8_t last_id[KM_ID_LEN];
    bool has_more = true;
    bool continues = true;

    for (const uint8_t *after = NULL; has_more && continues; after = last_id) {
        size_t n = km_store_find(store, token, NULL, 0, true /* with_private */, after, page,
                                 PAGE_OBJECTS, &has_more);

        for (size_t i = 0; i < n; i++) {
            if (continues)
                continues = visit(arg, page[i]);
            memcpy(last_id, page[i]->id, KM_ID_LEN);
            km_object_unref(page[i]);
        }
    }

    return continues;
}

enum km_err km_store_walk(struct km_store *store, km_visit_fn *visit, void *arg)
{
    struct km_token *tokens = NULL;
    size_t n = 0;

    enum km_err err = km_store_tokens(store, &tokens, &n);

    if (err)
        return err;

    for (size_t i = 0; i < n; i++)
        if (!km_store_walk_token(store, tokens[i].id, visit, arg))
            break;

    free(tokens);
    return KM_OK;
}
