/* SPDX-License-Identifier: Apache-2.0
 *
 * The tables of series, and the removal of objects from them. See state/state.h for the
 * locking rules.
 */
#include "server/store/store_series.h"

#include "common/util/array.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/store/keys/keys.h"

#include <endian.h>
#include <stdlib.h>
#include <string.h>

const Kml__Series *km_series_find(const struct km_state *state, const uint8_t *id, size_t id_len)
{
    return km_table_get(state, KM_TABLE_SERIES, id, id_len);
}

/* Returns the series that contains the object `id`, or NULL. */
static const Kml__Series *linked_series(const struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    const Kml__VersionLink *link = km_table_get(state, KM_TABLE_VERSION_LINKS, id, KM_ID_LEN);

    return link ? km_series_find(state, link->series.data, link->series.len) : NULL;
}

const Kml__Series *km_series_of(const struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    const Kml__Series *series = linked_series(state, id);

    return series ? series : km_series_find(state, id, KM_ID_LEN);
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

bool km_series_is_current(const struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    const Kml__VersionLink *link = km_table_get(state, KM_TABLE_VERSION_LINKS, id, KM_ID_LEN);
    const Kml__Series *series = linked_series(state, id);

    return series && series->current == link->number;
}

/* Ids are random, so their first bytes serve as a hash. */
static uint64_t *changed_index_of(struct km_state *state, const Kml__Series *series)
{
    size_t hash = series->id.len >= 2 ? (size_t)(series->id.data[0] << 8 | series->id.data[1]) : 0;

    return &state->series_indexes[hash % KM_COUNT(state->series_indexes)];
}

struct km_version km_store_version_of(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    struct km_version ret = {.number = 1, .current = 1};

    memcpy(ret.series, id, KM_ID_LEN);

    pthread_rwlock_rdlock(&store->lock);
    const Kml__VersionLink *link =
        km_table_get(store->state, KM_TABLE_VERSION_LINKS, id, KM_ID_LEN);
    const Kml__Series *series = link ? linked_series(store->state, id) : NULL;
    const Kml__SeriesVersion *version = series ? km_series_version(series, link->number) : NULL;

    if (version && series->id.len == KM_ID_LEN) {
        memcpy(ret.series, series->id.data, KM_ID_LEN);
        ret.number = version->number;
        ret.current = series->current;
        ret.first_name = km_state_name_from(series->first_name);
        ret.mode = series->mode;
        ret.is_prepared = version->is_prepared;
        ret.awaits_backup = version->awaits_backup;
        ret.only_signs = version->only_signs;
        ret.changed_index = *changed_index_of(store->state, series);
    }

    pthread_rwlock_unlock(&store->lock);
    return ret;
}

/* The series of an erased token stay in the table until their objects are freed. */
static bool has_objects(const struct km_state *state, const Kml__Series *series)
{
    const Kml__SeriesVersion *last = km_series_last(series);

    return last && km_record_find(state, last->ids[0].data, last->ids[0].len);
}

bool km_series_is_implied(const Kml__Series *series)
{
    return series->mode == KML__SERIES__MODE__NONE;
}

/* Returns the series that the first rotation of `record` would store, without the new version. */
static Kml__Series *implied_series(const struct km_state *state, const struct km_record *record)
{
    const struct km_object *object = &record->object;
    const struct km_token_state *token = km_token_find(state, object->token, KM_ID_LEN);
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata =
        kml__metadata__unpack(&km_xallocator, object->metadata_len, object->metadata);
    Kml__SeriesVersion first = KML__SERIES_VERSION__INIT;
    Kml__Series series = KML__SERIES__INIT;
    struct km_identity creator;

    series.id = km_bytes(object->id, KM_ID_LEN);
    series.token = km_bytes(object->token, KM_ID_LEN);
    series.current = series.newest = 1;
    series.versions = (Kml__SeriesVersion *[]){&first};
    series.n_versions = 1;
    series.first_name = km_state_name_bytes(&object->state_name);
    series.is_suspended =
        km_state_entry_get(state, token, km_series_state_name(object->id)).state ==
        KML__KEY_STATUS__STATE__SUSPENDED;

    first.number = 1;
    first.ids = &series.id;
    first.n_ids = 1;
    first.created_ms = metadata->created_ms;
    first.created_index = record->created_index;
    if (km_identity_parse(metadata->owner, &creator) == KM_OK)
        first.creator = creator.who;

    return km_xmessage_dup(&series.base);
}

Kml__Series *km_store_series(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    Kml__Series *series = NULL;

    pthread_rwlock_rdlock(&store->lock);
    const struct km_record *record = km_record_find(store->state, id, KM_ID_LEN);
    const Kml__Series *stored = km_series_of(store->state, id);

    if (stored && has_objects(store->state, stored))
        series = km_xmessage_dup(&stored->base);
    else if (record)
        series = implied_series(store->state, record);

    pthread_rwlock_unlock(&store->lock);
    return series;
}

static struct km_record *find_version_record(const struct km_state *state,
                                             const uint8_t id[KM_ID_LEN], uint32_t number)
{
    struct km_record *named = km_record_find(state, id, KM_ID_LEN);
    const Kml__Series *series = km_series_of(state, id);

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
    const struct km_object *object = km_record_ref(find_version_record(store->state, id, number));
    pthread_rwlock_unlock(&store->lock);
    return object;
}

const struct km_record *km_series_holder(const struct km_state *state, const Kml__Series *series,
                                         const Kml__SeriesVersion *version)
{
    if (version->n_ids > 0)
        return km_record_find(state, version->ids[0].data, version->ids[0].len);

    const struct km_token_state *token =
        km_token_find(state, series->token.data, series->token.len);

    return token ? km_fingerprint_next(token, km_fingerprint_from(version->fingerprint), NULL)
                 : NULL;
}

const struct km_object *km_store_version_holder(struct km_store *store, const Kml__Series *series,
                                                const Kml__SeriesVersion *version)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_object *object = km_record_ref(km_series_holder(store->state, series, version));
    pthread_rwlock_unlock(&store->lock);
    return object;
}

/* --- the names of state entries --- */

struct km_state_name km_series_state_name(const uint8_t id[KM_ID_LEN])
{
    struct km_state_name name = {.kind = KM_STATE_OF_SERIES};

    memcpy(name.id, id, KM_ID_LEN);
    return name;
}

/* The hash covers the token's label and not its id, so that it outlasts the token. */
struct km_state_name km_secret_state_name_of_hash(const char *token_label, uint64_t label_hash)
{
    uint64_t name = htobe64(label_hash);
    uint8_t input[KM_DIGEST_LEN + sizeof(name)];
    uint8_t digest[KM_DIGEST_LEN];

    km_sha256((const uint8_t *)token_label, km_token_label_len(token_label), input);
    memcpy(input + KM_DIGEST_LEN, &name, sizeof(name));
    km_sha256(input, sizeof(input), digest);
    return km_series_state_name(digest);
}

struct km_state_name km_secret_state_name(const char *token_label, ProtobufCBinaryData name)
{
    return km_secret_state_name_of_hash(token_label, km_name_hash(name.data, name.len));
}

struct km_state_name km_whole_key_state_name(const struct km_token_state *token,
                                             ProtobufCBinaryData id, const struct km_record *record)
{
    if (record && record->object.class == CKO_DATA)
        return km_secret_state_name_of_hash(token->token.label, record->label_hash);
    return km_series_state_name(id.data);
}

/* --- changing a series --- */

const Kml__Series *km_series_used_numbers(const struct km_state *state, const Kml__Series *series)
{
    ProtobufCBinaryData hash = series->name_hash;

    return hash.len > 0 ? km_table_get(state, KM_TABLE_USED_NUMBERS, hash.data, hash.len) : NULL;
}

static void remove_series(struct km_state *state, const Kml__Series *series)
{
    ProtobufCBinaryData hash = series->name_hash;
    const Kml__Series *used = km_series_used_numbers(state, series);
    Kml__Series numbers = KML__SERIES__INIT;

    numbers.newest = series->newest;
    numbers.newest_index = series->newest_index;
    if (hash.len > 0 && (!used || used->newest < numbers.newest))
        km_table_put(state, KM_TABLE_USED_NUMBERS, hash.data, hash.len, &numbers.base);

    km_table_remove(state, KM_TABLE_SERIES, series->id.data, series->id.len);
}

/* Returns the number of the version that is current until km_series_put stores the series: 1 for a
 * key that was never rotated, and 0 if the command being applied has created the key. */
static uint32_t stored_current(const struct km_state *state, ProtobufCBinaryData id)
{
    const Kml__Series *stored = km_series_find(state, id.data, id.len);
    if (stored)
        return stored->current;

    const struct km_record *first = km_record_find(state, id.data, id.len);
    return first && first->created_index < state->index ? 1 : 0;
}

void km_series_put(struct km_state *state, Kml__Series *series)
{
    const uint32_t former = stored_current(state, series->id);

    if (former != 0 && former != series->current && series->id.len == KM_ID_LEN)
        km_promotions_add(state, series->id.data, former);

    *changed_index_of(state, series) = state->index;
    if (km_series_count(series) > 0)
        km_table_put(state, KM_TABLE_SERIES, series->id.data, series->id.len, &series->base);
    else
        remove_series(state, series);

    kml__series__free_unpacked(series, &km_xallocator);
}

/* --- destruction --- */

/* True if the token has the value of a destroyed `version` in other objects than the `n` of `ids`,
 * which are about to be removed. */
static bool keeps_copy(const struct km_token_state *token, const Kml__SeriesVersion *version,
                       const ProtobufCBinaryData *ids, size_t n)
{
    const struct km_fingerprint fingerprint = km_fingerprint_from(version->fingerprint);
    const struct km_record *copy = NULL;

    while (token && (copy = km_fingerprint_next(token, fingerprint, copy))) {
        size_t at = 0;

        while (at < n && !km_bytes_equal(ids[at], km_bytes(copy->object.id, KM_ID_LEN)))
            at++;
        if (at == n)
            return true;
    }

    return false;
}

/* Keeps the newest destroyed versions. Those with a copy have a limit of their own, because a
 * change of the whole key reaches the copy only through them. */
static void forget_old_destroyed(const struct km_state *state, Kml__Series *series,
                                 const ProtobufCBinaryData *ids, size_t n)
{
    const struct km_token_state *token =
        km_token_find(state, series->token.data, series->token.len);
    size_t n_copied = 0;
    size_t n_others = 0;
    size_t first = series->n_versions; /* of those that stay, which move to the end */

    for (size_t i = series->n_versions; i-- > 0;) {
        Kml__SeriesVersion *version = series->versions[i];
        bool stays = true;

        if (version->n_ids == 0 && keeps_copy(token, version, ids, n))
            stays = ++n_copied <= KM_VERSIONS_MAX;
        else if (version->n_ids == 0)
            stays = ++n_others <= KM_DESTROYED_VERSIONS_MAX;

        if (stays)
            series->versions[--first] = version;
        else
            protobuf_c_message_free_unpacked(&version->base, &km_xallocator);
    }

    series->n_versions -= first;
    memmove(series->versions, series->versions + first,
            series->n_versions * sizeof(*series->versions));
}

static void keep_fingerprint(const struct km_state *state, Kml__SeriesVersion *version,
                             ProtobufCBinaryData id)
{
    const struct km_record *record = km_record_find_any(state, id.data, id.len);

    if (state->feature_level < 3 || !version || version->n_ids > 0 || !record)
        return;

    free(version->fingerprint.data);
    version->fingerprint =
        km_xbytes_dup(record->object.fingerprint.data, record->object.fingerprint.len);
}

static void unlist_object(Kml__SeriesVersion *version, ProtobufCBinaryData id)
{
    for (size_t i = 0; version && i < version->n_ids; i++) {
        if (km_bytes_cmp(version->ids[i], id) != 0)
            continue;

        free(version->ids[i].data);
        version->ids[i] = version->ids[--version->n_ids];
        return;
    }
}

/* Removes those of the `n` objects that belong to `old`. Storing a long series is slow, so that is
 * done once. */
static void remove_from_series(struct km_state *state, const Kml__Series *old,
                               const ProtobufCBinaryData *ids, size_t n)
{
    Kml__Series *series = km_xmessage_dup(&old->base);

    for (size_t i = 0; i < n; i++) {
        const Kml__VersionLink *link =
            km_table_get(state, KM_TABLE_VERSION_LINKS, ids[i].data, ids[i].len);

        if (!link || km_bytes_cmp(link->series, series->id) != 0)
            continue;

        Kml__SeriesVersion *version = km_series_version(series, link->number);

        unlist_object(version, ids[i]);
        keep_fingerprint(state, version, ids[i]);
        km_table_remove(state, KM_TABLE_VERSION_LINKS, ids[i].data, ids[i].len);
    }

    if (km_series_count(series) > 0)
        forget_old_destroyed(state, series, ids, n);
    km_series_put(state, series);
}

void km_series_remove_objects(struct km_state *state, const ProtobufCBinaryData *ids, size_t n)
{
    for (size_t i = 0; i < n; i++) {
        const Kml__Series *series = linked_series(state, ids[i].data);

        if (series)
            remove_from_series(state, series, ids + i, n - i);
    }
}

size_t km_series_erase(struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    const Kml__Series *series = linked_series(state, id);
    if (!series)
        return 0;

    size_t n_versions = series->n_versions;

    for (size_t i = 0; i < n_versions; i++)
        for (size_t j = 0; j < series->versions[i]->n_ids; j++)
            km_table_remove(state, KM_TABLE_VERSION_LINKS, series->versions[i]->ids[j].data,
                            series->versions[i]->ids[j].len);

    remove_series(state, series);
    return n_versions;
}
