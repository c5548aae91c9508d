/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of last uses. It has entries only for objects that exist, because destroying an object
 * removes its entry. The command runs on the event loop thread, under the store's write lock.
 */
#include "server/store/store_last_use.h"

#include "server/store/state/object.h"

bool km_apply_objects_used(struct km_state *state, const Kml__ObjectsUsed *body,
                           struct km_outcome *ret)
{
    Kml__LastUse use = KML__LAST_USE__INIT;

    if (body->n_ids > KM_USES_PER_COMMAND)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command has too many objects");

    use.time_ms = state->time_ms;
    for (size_t i = 0; i < body->n_ids; i++)
        if (km_record_find(state, body->ids[i].data, body->ids[i].len))
            km_table_put(state, KM_TABLE_LAST_USES, body->ids[i].data, KM_ID_LEN, &use.base);

    return true;
}

uint64_t km_store_last_use_ms(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__LastUse *use = km_table_get(store->state, KM_TABLE_LAST_USES, id, KM_ID_LEN);
    uint64_t time_ms = use ? use->time_ms : 0;
    pthread_rwlock_unlock(&store->lock);

    return time_ms;
}
