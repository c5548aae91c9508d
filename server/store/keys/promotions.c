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

void km_promotions_add(struct km_state *state, const uint8_t series[KM_ID_LEN], uint32_t former)
{
    struct km_promotions *promotions = &state->promotions;
    struct km_promotion *latest = &promotions->ring[promotions->n++ % KM_COUNT(promotions->ring)];

    *latest = (struct km_promotion){.index = state->index, .former = former};
    memcpy(latest->series, series, KM_ID_LEN);
}

uint32_t km_store_former_version(struct km_store *store, const uint8_t series[KM_ID_LEN],
                                 uint64_t index)
{
    uint32_t former = 0;

    pthread_rwlock_rdlock(&store->lock);
    const struct km_promotions *promotions = &store->state->promotions;
    const size_t capacity = KM_COUNT(promotions->ring);

    for (size_t age = 1; age <= MIN(promotions->n, capacity); age++) {
        const struct km_promotion *promotion = &promotions->ring[(promotions->n - age) % capacity];

        if (promotion->index <= index)
            break;
        if (memcmp(promotion->series, series, KM_ID_LEN) == 0)
            former = promotion->former;
    }

    pthread_rwlock_unlock(&store->lock);
    return former;
}
