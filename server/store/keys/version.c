/* SPDX-License-Identifier: Apache-2.0
 *
 * Adds, promotes and restores the versions of a series, and activates those that have waited for a
 * backup. Event loop thread, under the store's write lock.
 *
 * Databases know a key only by its name and number, so a secret that reuses a name continues the
 * numbers of the deleted one. Names with the same short hash share an entry, which bounds the
 * table.
 */
#include "common/wire/message.h"
#include "common/object/usability.h"
#include "server/store/keys/keys.h"
#include "server/store/store_series.h"

#include <string.h>
#include <sys/param.h>

#define NAME_HASH_LEN 2

/* A restore can lose versions that clients still have in their caches, so their numbers must not be
 * given again. The gap depends on the history, because a backup can be restored more than once. */
#define GAP_UNIT 1000u
#define GAP_CHOICES 1000u
#define NUMBER_MAX (INT32_MAX - GAP_UNIT * (GAP_CHOICES + 2))

static void make_current(Kml__Series *series, Kml__SeriesVersion *version)
{
    series->current = version->number;
    version->is_prepared = false;
}

static bool is_version_suspended(const struct km_state *state, const Kml__SeriesVersion *version)
{
    for (size_t i = 0; i < version->n_ids; i++) {
        const struct km_record *record =
            km_record_find(state, version->ids[i].data, version->ids[i].len);

        if (record &&
            km_key_state(state, &record->object).stored.state == KML__KEY_STATUS__STATE__SUSPENDED)
            return true;
    }

    return false;
}

static bool needs_promotion(const Kml__Series *series, const Kml__SeriesVersion *version)
{
    return series->mode == KML__SERIES__MODE__STAGED && !version->replaces_current;
}

static bool is_active(const struct km_state *state, const Kml__SeriesVersion *version)
{
    for (size_t i = 0; i < version->n_ids; i++) {
        const struct km_record *record =
            km_record_find(state, version->ids[i].data, version->ids[i].len);

        if (!record ||
            km_key_state(state, &record->object).stored.state != KML__KEY_STATUS__STATE__ACTIVE)
            return false;
    }

    return version->n_ids > 0;
}

/* Searches have other results now, so clients must drop what they have cached of the token. */
static void note_change(struct km_state *state, const Kml__Series *series)
{
    struct km_token_state *token = km_token_find(state, series->token.data, series->token.len);

    if (token)
        km_token_note_change(state, token);
}

/* --- new versions --- */

static bool is_in_token(const struct km_record *record, const uint8_t *token)
{
    return record && memcmp(record->object.token, token, KM_ID_LEN) == 0;
}

/* True if the objects of `first` exist in `token`, belong to no series, and end with `id`. */
static bool can_be_first(const struct km_state *state, const Kml__SeriesVersion *first,
                         ProtobufCBinaryData id, const uint8_t *token)
{
    if (first->n_ids == 0 || first->n_ids > KM_OBJECTS_PER_VERSION ||
        km_bytes_cmp(first->ids[first->n_ids - 1], id) != 0 ||
        (first->n_ids > 1 && km_bytes_cmp(first->ids[0], id) == 0))
        return false;

    for (size_t i = 0; i < first->n_ids; i++)
        if (!is_in_token(km_record_find(state, first->ids[i].data, first->ids[i].len), token) ||
            km_table_get(state, KM_TABLE_VERSION_LINKS, first->ids[i].data, first->ids[i].len))
            return false;

    /* A gateway may have marked the key since the rotation was authorized. */
    return !km_record_find(state, id.data, id.len)->is_kmip;
}

static bool is_well_formed(const Kml__NewVersion *version, struct km_record *const *records,
                           size_t n)
{
    if (version->series.len != KM_ID_LEN || n > KM_OBJECTS_PER_VERSION)
        return false;
    if (version->mode == KML__SERIES__MODE__NONE ||
        (unsigned)version->mode > KML__SERIES__MODE__STAGED)
        return false;

    return is_in_token(records[n - 1], records[0]->object.token);
}

static bool is_wholly_scheduled(const struct km_state *state, const Kml__Series *series)
{
    for (size_t i = 0; i < series->n_versions; i++) {
        const Kml__SeriesVersion *version = series->versions[i];

        if (version->n_ids > 0 && !km_destruction_is_scheduled(state, version->ids, version->n_ids))
            return false;
    }

    return true;
}

/* An officer may revoke a suspended key and give it a new version in one command. From level 2 on,
 * that version can stay prepared, and any rotation can set replaces_current. */
static bool overrides_suspension(const struct km_state *state, const Kml__NewVersion *version)
{
    if (state->feature_level < 2)
        return version->replaces_current;
    return state->command->object_create->revocation != NULL;
}

bool km_series_check_version(const struct km_state *state, const Kml__NewVersion *version,
                             struct km_record *const *records, size_t n, struct km_outcome *ret)
{
    if (!is_well_formed(version, records, n))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command's new version is malformed");

    const uint8_t *token = records[0]->object.token;
    const Kml__Series *series = km_series_find(state, version->series.data, version->series.len);
    uint32_t newest = version->first ? 1 : 0; /* of a key that was never rotated, or a new secret */
    if (series)
        newest = series->newest;

    /* A secret continues the numbers of an erased one, which are recorded when that is freed. */
    if (!version->first &&
        km_erasure_is_pending(state, &km_token_find(state, token, KM_ID_LEN)->token))
        return km_refuse(ret, CKR_FUNCTION_REJECTED,
                         "the token's former objects are still being erased" KM_REMEDY "try again");

    if (version->has_expectation && version->expect_newest != newest)
        return km_refuse(ret, version->may_retry ? CKR_FUNCTION_REJECTED : CKR_ACTION_PROHIBITED,
                         "the newest version is %u, not %u", newest, version->expect_newest);

    const Kml__SeriesVersion *current =
        series ? km_series_version(series, series->current) : version->first;
    bool is_suspended =
        (series && series->is_suspended) || (current && is_version_suspended(state, current));

    if (is_suspended && !overrides_suspension(state, version))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the key is suspended" KM_REMEDY
                         "an officer must resume or revoke it first");
    if (version->first && current &&
        km_destruction_is_scheduled(state, current->ids, current->n_ids))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the current version is scheduled for destruction" KM_REMEDY
                         "`keymoot key destroy --cancel` restores it");

    /* Unlike that of a key, the current version of a secret can be destroyed alone. */
    if (!version->first && series && is_wholly_scheduled(state, series))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the secret is scheduled for destruction" KM_REMEDY
                         "`keymoot secret destroy --cancel` restores it");

    if (!series) {
        if (version->first && !can_be_first(state, version->first, version->series, token))
            return km_refuse(ret, CKR_FUNCTION_REJECTED, "the key was changed concurrently");
        if (!version->first && km_record_find(state, version->series.data, version->series.len))
            return km_refuse(ret, CKR_ARGUMENTS_BAD, "the series id is already in use");
        return true;
    }

    if (series->mode != version->mode || km_bytes_cmp(series->token, km_bytes(token, KM_ID_LEN)))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the key has another mode or token");
    if (km_series_count(series) >= km_series_limit(series->mode) || newest >= NUMBER_MAX)
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "the limit of %zu versions is reached" KM_REMEDY
                         "destroy versions that are no longer needed, or use a new name",
                         km_series_limit(series->mode));
    return true;
}

/* Returns the number for a new version: the next one, or after a restore one beyond a gap. */
static uint32_t next_number(const struct km_state *state, const Kml__Series *series)
{
    ProtobufCBinaryData history = state->cluster->history;
    uint64_t restored_index = state->cluster->restored_index;
    bool begins_key = series->newest == 0 && series->name_hash.len == 0;
    bool is_restored_alone = series->newest > 0 && series->newest_index == 0;
    bool is_restored =
        is_restored_alone || (restored_index > 0 && series->newest_index <= restored_index);

    if (begins_key || !is_restored || history.len < 2)
        return series->newest + 1;

    /* One history can restore a single key many times, so vary that gap with the log index. A
     * secret may have had higher numbers than its backup knows. */
    const Kml__Series *used = km_series_used_numbers(state, series);
    uint64_t choice = history.data[0] * 256u + history.data[1]; /* 16 random bits */
    uint32_t newest = series->newest;

    if (is_restored_alone)
        choice += state->index;
    if (is_restored_alone && used && used->newest < NUMBER_MAX)
        newest = MAX(newest, used->newest);

    return (newest / GAP_UNIT + 2 + (uint32_t)(choice % GAP_CHOICES)) * GAP_UNIT + 1;
}

/* Adds a version without objects, in the order of the numbers. */
static Kml__SeriesVersion *insert_version(const struct km_state *state, Kml__Series *series,
                                          uint32_t number, const char *creator)
{
    Kml__SeriesVersion *version = km_xcalloc(sizeof(*version));
    size_t at = series->n_versions++;

    kml__series_version__init(version);
    version->number = number;
    version->created_ms = state->time_ms;
    version->created_index = state->index;
    version->creator = km_xstrdup(creator);
    version->is_prepared = true;

    series->versions =
        km_xrealloc(series->versions, series->n_versions * sizeof(*series->versions));
    for (; at > 0 && series->versions[at - 1]->number > number; at--)
        series->versions[at] = series->versions[at - 1];
    series->versions[at] = version;
    return version;
}

static Kml__SeriesVersion *append_version(const struct km_state *state, Kml__Series *series,
                                          const char *creator)
{
    series->newest = next_number(state, series);
    series->newest_index = state->index;
    return insert_version(state, series, series->newest, creator);
}

static void link_object(struct km_state *state, const Kml__Series *series,
                        Kml__SeriesVersion *version, const uint8_t id[KM_ID_LEN])
{
    Kml__VersionLink link = KML__VERSION_LINK__INIT;

    link.series = series->id;
    link.number = version->number;
    km_table_put(state, KM_TABLE_VERSION_LINKS, id, KM_ID_LEN, &link.base);
    version->ids = km_xrealloc(version->ids, (version->n_ids + 1) * sizeof(*version->ids));
    version->ids[version->n_ids++] = km_xbytes_dup(id, KM_ID_LEN);
}

static void continue_numbers(const struct km_state *state, Kml__Series *series,
                             const struct km_record *secret)
{
    const char *label = km_token_find(state, secret->object.token, KM_ID_LEN)->token.label;
    const struct km_state_name name = km_secret_state_name_of_hash(label, secret->label_hash);

    series->name_hash = km_xbytes_dup(name.id, NAME_HASH_LEN);

    const Kml__Series *used = km_series_used_numbers(state, series);
    if (used) {
        series->newest = used->newest;
        series->newest_index = used->newest_index;
    }
}

static Kml__Series *new_series(ProtobufCBinaryData id, Kml__Series__Mode mode,
                               const struct km_record *record)
{
    Kml__Series empty = KML__SERIES__INIT;

    empty.id = id;
    empty.token = km_bytes(record->object.token, KM_ID_LEN);
    empty.mode = mode;
    return km_xmessage_dup(&empty.base);
}

static Kml__Series *begin_series(struct km_state *state, const Kml__NewVersion *body,
                                 const struct km_record *record)
{
    Kml__Series *series = new_series(body->series, body->mode, record);

    if (!body->first) {
        continue_numbers(state, series, record);
        return series;
    }

    Kml__SeriesVersion *first = append_version(state, series, body->first->creator);
    const struct km_record *key = km_record_find(state, body->series.data, KM_ID_LEN);

    series->first_name = km_xbytes_dup(&key->object.state_name, sizeof(key->object.state_name));
    first->created_ms = body->first->created_ms;
    first->created_index = key->created_index;
    for (size_t i = 0; i < body->first->n_ids; i++)
        link_object(state, series, first, body->first->ids[i].data);

    make_current(series, first);
    series->newest_index = body->is_first_restored ? 0 : first->created_index;
    return series;
}

void km_series_add_version(struct km_state *state, const Kml__NewVersion *body,
                           struct km_record *const *records, size_t n)
{
    const Kml__Series *old = km_series_find(state, body->series.data, body->series.len);
    Kml__Series *series = old ? km_xmessage_dup(&old->base) : begin_series(state, body, records[0]);
    Kml__SeriesVersion *version = append_version(state, series, body->creator);
    bool is_first = series->current == 0;

    for (size_t i = 0; i < n; i++)
        link_object(state, series, version, records[i]->object.id);

    version->awaits_backup = body->awaits_backup && !is_first;
    version->is_wait_optional = body->is_wait_optional;
    version->replaces_current = body->replaces_current;
    version->only_signs = body->only_signs;
    if (is_first || (!version->awaits_backup && !needs_promotion(series, version)))
        make_current(series, version);

    km_series_put(state, series);
    km_series_release_successors(state, body->series.data); /* a revocation may have come first */
}

bool km_apply_version_promote(struct km_state *state, const Kml__VersionPromote *body,
                              struct km_outcome *ret)
{
    const Kml__Series *old = km_series_find(state, body->series.data, body->series.len);
    const Kml__SeriesVersion *version = old ? km_series_version(old, body->number) : NULL;

    if (!version || version->n_ids == 0)
        return km_refuse(ret, CKR_KEY_HANDLE_INVALID, "the key has no version %u", body->number);
    if (version->awaits_backup)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "version %u is not backed up yet" KM_REMEDY KM_BACKUP_REMEDY,
                         body->number);
    if (km_destruction_is_scheduled(state, version->ids, version->n_ids))
        return km_refuse(ret, CKR_ACTION_PROHIBITED, "version %u is scheduled for destruction",
                         body->number);
    if (!is_active(state, version))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "version %u is not active" KM_REMEDY "see `keymoot key show`",
                         body->number);

    /* Otherwise applications could go on with a key that an administrator has disabled. */
    const Kml__SeriesVersion *current = km_series_version(old, old->current);
    if (!body->is_by_officer && current && current->n_ids > 0 && !is_active(state, current))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the current version is suspended or revoked" KM_REMEDY "ask an officer");

    Kml__Series *series = km_xmessage_dup(&old->base);
    Kml__SeriesVersion *promoted = km_series_version(series, body->number);

    promoted->only_signs = body->only_signs;
    make_current(series, promoted);
    note_change(state, series);
    km_series_put(state, series);
    return true;
}

/* --- versions from a backup --- */

/* True if version `number` has no object, or only the other half of the pair of `object`. */
static bool has_room(const struct km_state *state, const Kml__Series *series, uint32_t number,
                     const struct km_object *object)
{
    const Kml__SeriesVersion *version = km_series_version(series, number);

    if (!version || version->n_ids == 0)
        return true;

    const struct km_record *other =
        km_record_find(state, version->ids[0].data, version->ids[0].len);
    return version->n_ids == 1 && other && other->object.class != object->class &&
           memcmp(other->object.fingerprint.data, object->fingerprint.data, KM_FINGERPRINT_LEN) ==
               0;
}

static bool is_valid_restoration(const Kml__Restoration *restoration)
{
    const Kml__VersionPlace *place = restoration->place;

    return restoration->id.len == KM_ID_LEN && km_status_is_valid(restoration->status) && place &&
           place->series.len == KM_ID_LEN && (unsigned)place->mode <= KML__SERIES__MODE__STAGED &&
           MIN(place->number, place->current) > 0 &&
           MAX(place->number, place->current) <= INT32_MAX;
}

static bool check_place(const struct km_state *state, const Kml__ObjectCreate *body,
                        struct km_record *const *records, size_t at, struct km_outcome *ret)
{
    const Kml__VersionPlace *place = body->restorations[at]->place;
    const Kml__Series *series = km_series_find(state, place->series.data, KM_ID_LEN);
    bool is_rotated = place->mode != KML__SERIES__MODE__NONE;
    bool needs_first = place->mode == KML__SERIES__MODE__TRANSPARENT &&
                       !km_record_find(state, place->series.data, KM_ID_LEN);
    size_t n_added = 0;

    for (size_t i = 0; i < body->n_objects; i++) {
        needs_first &= km_bytes_cmp(body->restorations[i]->id, place->series) != 0;
        n_added += records[i]->object.class != CKO_PUBLIC_KEY &&
                   km_bytes_cmp(body->restorations[i]->place->series, place->series) == 0;
    }

    if (!series && needs_first)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "version %u needs the key's first version" KM_REMEDY
                         "restore the whole key",
                         place->number);
    if (!series)
        return true;

    if (series->token.len != KM_ID_LEN || !is_in_token(records[at], series->token.data))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "another token has versions of the key");
    if (is_rotated && (series->mode != place->mode ||
                       !has_room(state, series, place->number, &records[at]->object)))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "version %u does not fit the versions that the key has now" KM_REMEDY
                         "to use it, restore the backup to a separate, isolated server",
                         place->number);
    if (km_series_count(series) + n_added > km_series_limit(series->mode))
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "the key would have over %zu versions" KM_REMEDY
                         "select one with --version",
                         km_series_limit(series->mode));
    return true;
}

bool km_series_check_restorations(const struct km_state *state, const Kml__ObjectCreate *body,
                                  struct km_record *const *records, struct km_outcome *ret)
{
    for (size_t i = 0; i < body->n_objects; i++)
        if (!is_valid_restoration(body->restorations[i]) ||
            !is_in_token(records[i], records[0]->object.token) ||
            memcmp(records[i]->object.id, body->restorations[i]->id.data, KM_ID_LEN) != 0)
            return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command's restorations are malformed");

    for (size_t i = 0; i < body->n_objects; i++)
        if (!check_place(state, body, records, i, ret))
            return false;

    return true;
}

Kml__KeyStatus km_series_status(const struct km_state *state, const struct km_token_state *token,
                                const struct km_record *record, const Kml__Restoration *restoration)
{
    const Kml__VersionPlace *place = restoration->place;
    Kml__KeyStatus whole =
        km_state_entry_get(state, token, km_whole_key_state_name(token, place->series, record));
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    /* The result applies to all keys with this value, so neither a public key nor a mere doubt may
     * stop one that the token has. */
    bool has_copy = km_fingerprint_has_copy(token, &record->object);
    if (has_copy && record->object.class == CKO_PUBLIC_KEY)
        return status;
    if (restoration->created_ms < whole.since_ms)
        return whole;
    if (has_copy)
        return status;

    /* Suspend the doubtful cases, so that an officer decides. A later date may be from a wrong
     * clock, a token keeps its entries when it is initialized with another label, and the key
     * may be the copy of a revoked key's destroyed version. */
    for (size_t i = 0; i < place->n_key_names; i++) {
        const struct km_state_name name = km_state_name_from(place->key_names[i]);
        const Kml__KeyStatus other = km_state_entry_get(state, token, name);

        if (name.kind == KM_STATE_OF_SERIES || other.is_whole_key)
            whole = km_status_tighten(whole, other);
    }

    if (whole.state != KML__KEY_STATUS__STATE__ACTIVE || restoration->is_doubtful) {
        status.state = KML__KEY_STATUS__STATE__SUSPENDED;
        status.may_process = whole.may_process && !restoration->is_doubtful;
        status.since_ms = state->time_ms;
    }

    return status;
}

static bool is_linked(const struct km_state *state, const struct km_record *record)
{
    return km_table_get(state, KM_TABLE_VERSION_LINKS, record->object.id, KM_ID_LEN) != NULL;
}

/* Makes a key that an older backup has brought back without a series the first version. */
static void link_first(struct km_state *state, Kml__Series *series, const struct km_record *key)
{
    const struct km_object *object = &key->object;
    const struct km_record *public_key =
        km_fingerprint_public_key(km_token_find(state, object->token, KM_ID_LEN), key);
    Kml__Metadata *metadata =
        kml__metadata__unpack(&km_xallocator, object->metadata_len, object->metadata);
    Kml__SeriesVersion *version = insert_version(state, series, 1, "");

    version->created_ms = metadata->created_ms;
    version->is_prepared = false;
    kml__metadata__free_unpacked(metadata, &km_xallocator);

    if (public_key && public_key != key && !is_linked(state, public_key))
        link_object(state, series, version, public_key->object.id);
    link_object(state, series, version, object->id);
}

static Kml__Series *restore_series(struct km_state *state, const Kml__VersionPlace *place,
                                   const struct km_record *record)
{
    Kml__Series *series = new_series(place->series, place->mode, record);

    if (record->object.class == CKO_DATA)
        continue_numbers(state, series, record);

    const struct km_record *first = km_record_find(state, place->series.data, KM_ID_LEN);
    if (first != record && is_in_token(first, record->object.token) && !is_linked(state, first))
        link_first(state, series, first);

    series->first_name = km_xbytes_dup(place->first_name.data, place->first_name.len);
    series->current = series->newest = place->current;
    series->newest_index = 0;
    return series;
}

void km_series_restore(struct km_state *state, const Kml__Restoration *restoration)
{
    const Kml__VersionPlace *place = restoration->place;
    const uint8_t *id = restoration->id.data;
    const struct km_record *record = km_record_find(state, id, KM_ID_LEN);
    const Kml__Series *old = km_series_find(state, place->series.data, KM_ID_LEN);

    /* A key that had no versions in the backup joins a series only if it was rotated since. */
    if (!old && place->mode == KML__SERIES__MODE__NONE)
        return;

    /* A second public key of one version stays outside the series, as a copy does. */
    Kml__Series *series = old ? km_xmessage_dup(&old->base) : restore_series(state, place, record);
    if (is_linked(state, record) || !has_room(state, series, place->number, &record->object)) {
        km_series_put(state, series);
        return;
    }

    Kml__SeriesVersion *version = km_series_version(series, place->number);
    if (!version) {
        version = insert_version(state, series, place->number, restoration->creator);
        version->created_ms = restoration->created_ms;
        version->is_prepared = place->is_prepared && place->number != series->current;
    }

    if (place->number > series->newest) {
        series->newest = place->number;
        series->newest_index = 0;
    }

    version->awaits_backup = false;
    version->only_signs |= place->only_signs;
    link_object(state, series, version, id);
    if (record->object.class == CKO_PUBLIC_KEY) { /* it is listed first */
        const ProtobufCBinaryData first = version->ids[0];

        version->ids[0] = version->ids[version->n_ids - 1];
        version->ids[version->n_ids - 1] = first;
    }

    km_series_put(state, series);
}

/* --- versions that wait for a backup --- */

/* Returns the object of `version` (may be NULL) that is not a public key, or NULL. */
static const struct km_object *secret_of(const struct km_state *state,
                                         const Kml__SeriesVersion *version)
{
    for (size_t i = 0; version && i < version->n_ids; i++) {
        const struct km_record *record =
            km_record_find(state, version->ids[i].data, version->ids[i].len);

        if (record && record->object.class != CKO_PUBLIC_KEY)
            return &record->object;
    }

    return NULL;
}

/* A version waits by default so that new data stays with the current one. If that is revoked, the
 * wait would only stop the applications. A suspension, deletion or destruction can be undone. */
static bool is_wait_pointless(const struct km_state *state, const Kml__Series *series,
                              const Kml__SeriesVersion *version)
{
    const struct km_object *current = secret_of(state, km_series_version(series, series->current));
    const struct km_object *next = secret_of(state, version);

    return version->is_wait_optional && version->number > series->current && current && next &&
           (km_key_state(state, current).restrictions & KM_REVOKED) &&
           km_key_state(state, next).restrictions == 0;
}

/* The application that has destroyed a key's current version may have used its label again. */
static bool has_lost_its_label(const struct km_state *state, const Kml__Series *series)
{
    return state->feature_level >= 3 && series->name_hash.len == 0 &&
           !secret_of(state, km_series_version(series, series->current));
}

static bool is_wait_over(const struct km_state *state, const Kml__Series *series,
                         const Kml__SeriesVersion *version)
{
    return version->awaits_backup && (km_backup_covers(state, version->created_index) ||
                                      is_wait_pointless(state, series, version));
}

/* Records the id of the series at which the activation continues. */
static void put_cursor(struct km_state *state, ProtobufCBinaryData id)
{
    Kml__Series cursor = KML__SERIES__INIT;

    cursor.id = id;
    km_table_put(state, KM_TABLE_BACKUP_CURSOR, "", 0, &cursor.base);
}

/* Releases the versions of `old` whose wait is over. */
static void activate_versions(struct km_state *state, const Kml__Series *old)
{
    bool has_change = false;

    for (size_t i = 0; i < old->n_versions; i++)
        has_change |= is_wait_over(state, old, old->versions[i]);
    if (!has_change)
        return;

    Kml__Series *series = km_xmessage_dup(&old->base);

    for (size_t i = 0; i < series->n_versions; i++) {
        Kml__SeriesVersion *version = series->versions[i];

        if (!is_wait_over(state, old, old->versions[i]))
            continue;

        bool is_successor = !needs_promotion(series, version) && version->number > series->current;

        /* Only a backup makes this version current, so it waits for one after its return. */
        if (is_successor && (is_version_suspended(state, version) ||
                             km_destruction_is_scheduled(state, version->ids, version->n_ids)))
            continue;

        version->awaits_backup = false;
        if (is_successor && is_active(state, version) && !has_lost_its_label(state, old))
            make_current(series, version);
    }

    note_change(state, series);
    km_series_put(state, series);
}

void km_series_release_successors(struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    const Kml__Series *series = km_series_of(state, id);

    if (series && state->feature_level >= 3)
        activate_versions(state, series);
}

void km_series_continue_activation(struct km_state *state)
{
    const Kml__Series *start = km_table_get(state, KM_TABLE_BACKUP_CURSOR, "", 0);

    if (!start)
        return;

    struct km_table_cursor cursor = {.table = KM_TABLE_SERIES, .key = start->id};
    const Kml__Series *series;
    size_t steps = 0;

    while ((series = km_table_next(state, &cursor)) && steps < KM_STEPS_PER_COMMAND) {
        steps += series->n_versions;
        activate_versions(state, series);
    }

    if (series)
        put_cursor(state, cursor.key);
    else
        km_table_remove(state, KM_TABLE_BACKUP_CURSOR, "", 0);
}

void km_series_note_backup(struct km_state *state)
{
    if (!state->cluster->last_backup)
        return;

    put_cursor(state, (ProtobufCBinaryData){0});
    km_series_continue_activation(state);
}
