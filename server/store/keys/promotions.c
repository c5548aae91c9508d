/* SPDX-License-Identifier: Apache-2.0
 *
 * Remembers recent changes of a key's current version. A search visits the versions one by one, in
 * any order, and would otherwise find two of them current, or none. See state/state.h for the
 * locking rules.
 */
#include "server/store/store_series.h"

#include "common/util/array.h"
#include "server/store/keys/keys.h"

#include <string.h>
#include <sys/param.h>

/* Returns the current version before the command that is being applied, or 0 for a new key. */
static uint32_t stored_current(const struct km_state *state, ProtobufCBinaryData id)
{
    const Kml__Series *stored = km_series_find(state, id.data, id.len);
    if (stored)
        return stored->current;

    const struct km_record *first = km_record_find(state, id.data, id.len);
    return first && first->created_index < state->index ? 1 : 0;
}

void km_promotions_note(struct km_state *state, const Kml__Series *series)
{
    struct km_promotions *promotions = &state->promotions;
    struct km_promotion promotion = {.index = state->index,
                                     .former = stored_current(state, series->id)};

    if (promotion.former == 0 || promotion.former == series->current || series->id.len != KM_ID_LEN)
        return;

    memcpy(promotion.series, series->id.data, KM_ID_LEN);
    promotions->ring[promotions->n++ % KM_COUNT(promotions->ring)] = promotion;
}

static uint32_t find_former(const struct km_promotions *promotions, const uint8_t series[KM_ID_LEN],
                            uint64_t index)
{
    const size_t capacity = KM_COUNT(promotions->ring);
    uint32_t former = 0;

    for (size_t age = 1; age <= MIN(promotions->n, capacity); age++) {
        const struct km_promotion *promotion = &promotions->ring[(promotions->n - age) % capacity];

        if (promotion->index <= index)
            break;
        if (memcmp(promotion->series, series, KM_ID_LEN) == 0)
            former = promotion->former;
    }

    return former;
}

uint32_t km_store_former_version(struct km_store *store, const uint8_t series[KM_ID_LEN],
                                 uint64_t index)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_state *state = store->state;
    const uint32_t former = find_former(&state->promotions, series, index);
    const Kml__Series *stored = former != 0 ? km_series_find(state, series, KM_ID_LEN) : NULL;
    const Kml__SeriesVersion *version = stored ? km_series_version(stored, former) : NULL;
    const bool exists = version && version->n_ids > 0 &&
                        !km_destruction_is_scheduled(state, version->ids, version->n_ids);

    pthread_rwlock_unlock(&store->lock);
    return exists ? former : 0;
}
