/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the tables of series. The km_store_ functions take the store's read lock.
 */
#include "server/store/store_series.h"

#include "server/store/state_object.h"
#include "server/store/state_series.h"

#include <string.h>

const Kml__Series *km_series_find(const struct km_state *state, const uint8_t *id, size_t id_len)
{
    return km_table_get(state, KM_TABLE_SERIES, id, id_len);
}

Kml__SeriesVersion *km_series_version(const Kml__Series *series, uint32_t number)
{
    for (size_t i = series->n_versions; i-- > 0;)
        if (series->versions[i]->number == number)
            return series->versions[i];
    return NULL;
}

const Kml__SeriesVersion *km_series_last(const Kml__Series *series)
{
    for (size_t i = series->n_versions; i-- > 0;)
        if (series->versions[i]->n_ids > 0)
            return series->versions[i];
    return NULL;
}

size_t km_series_limit(Kml__Series__Mode mode)
{
    return mode == KML__SERIES__MODE__TRANSPARENT ? KM_TRANSPARENT_VERSIONS_MAX : KM_VERSIONS_MAX;
}

size_t km_series_count(const Kml__Series *series)
{
    size_t n = 0;

    for (size_t i = 0; i < series->n_versions; i++)
        n += series->versions[i]->n_ids > 0;
    return n;
}

bool km_version_is_current(const struct km_version *version)
{
    return version->number == version->current;
}

bool km_version_is_handle(const struct km_version *version, const uint8_t id[KM_ID_LEN])
{
    return version->mode == KML__SERIES__MODE__TRANSPARENT &&
           memcmp(id, version->series, KM_ID_LEN) == 0;
}

/* Returns the series that has this id or contains the object with this id, or NULL. */
static const Kml__Series *series_of(const struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    const Kml__VersionLink *link = km_table_get(state, KM_TABLE_VERSION_LINKS, id, KM_ID_LEN);

    if (link)
        return km_series_find(state, link->series.data, link->series.len);
    return km_series_find(state, id, KM_ID_LEN);
}

struct km_version km_store_version_of(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    struct km_version ret = {.number = 1, .current = 1};

    memcpy(ret.series, id, KM_ID_LEN);

    pthread_rwlock_rdlock(&store->lock);
    const Kml__VersionLink *link =
        km_table_get(store->state, KM_TABLE_VERSION_LINKS, id, KM_ID_LEN);
    const Kml__Series *series = link ? series_of(store->state, id) : NULL;
    const Kml__SeriesVersion *version = series ? km_series_version(series, link->number) : NULL;

    if (version && series->id.len == KM_ID_LEN) {
        memcpy(ret.series, series->id.data, KM_ID_LEN);
        ret.number = version->number;
        ret.current = series->current;
        ret.first_name = km_state_name_from(series->first_name);
        ret.mode = series->mode;
        ret.is_prepared = version->is_prepared;
        ret.awaits_backup = version->awaits_backup;
    }

    pthread_rwlock_unlock(&store->lock);
    return ret;
}

/* The series of an erased token stay in the table until their objects are freed. */
static bool has_objects(void *arg, ProtobufCBinaryData key, const void *series)
{
    const struct km_store *store = arg;
    const Kml__SeriesVersion *last = km_series_last(series);

    (void)key;
    return last && km_record_find(store->state, last->ids[0].data, last->ids[0].len);
}

Kml__Series *km_store_series(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    struct km_version version = km_store_version_of(store, id);

    if (!km_store_table_peek(store, KM_TABLE_SERIES, version.series, KM_ID_LEN, has_objects, store))
        return NULL;

    return km_store_table_get(store, KM_TABLE_SERIES, version.series, KM_ID_LEN);
}

static struct km_record *find_version_record(const struct km_state *state,
                                             const uint8_t id[KM_ID_LEN], uint32_t number)
{
    struct km_record *named = km_record_find(state, id, KM_ID_LEN);
    const Kml__Series *series = series_of(state, id);

    if (!series)
        return number == 1 ? named : NULL;

    const Kml__SeriesVersion *version = km_series_version(series, number);
    bool wants_public = named && named->object.class == CKO_PUBLIC_KEY;

    for (size_t i = 0; version && i < version->n_ids; i++) {
        struct km_record *record = km_record_find(state, version->ids[i].data, version->ids[i].len);

        if (record && (record->object.class == CKO_PUBLIC_KEY) == wants_public)
            return record;
    }

    return NULL;
}

const struct km_object *km_store_version_object(struct km_store *store, const uint8_t id[KM_ID_LEN],
                                                uint32_t number)
{
    pthread_rwlock_rdlock(&store->lock);
    struct km_record *record = find_version_record(store->state, id, number);
    if (record)
        atomic_fetch_add(&record->refs, 1);
    pthread_rwlock_unlock(&store->lock);

    return record ? &record->object : NULL;
}
