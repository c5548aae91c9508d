/* SPDX-License-Identifier: Apache-2.0
 *
 * The versions of keys and secrets. Each version is an ordinary token object, or two for a key
 * pair. A series (kml.Series) lists the versions of one key. Any thread.
 *
 * Every object is in a series from its creation. Until the first rotation, that series is *implied*
 * and not stored: it has the object's id, the mode NONE, and the object as version 1.
 *
 * Another server may already have used a version that this store does not have yet. So a request
 * must catch up with the leader (km_call_sync) before it reports that no version fits a ciphertext.
 */
#pragma once

#include "server/store/store_table.h"

/* The most versions of one key that are not destroyed. Decrypting with a transparent key may try
 * each of them. */
#define KM_VERSIONS_MAX 1000
#define KM_TRANSPARENT_VERSIONS_MAX 100

#define KM_DESTROYED_VERSIONS_MAX 16 /* that remain listed in a series without a copy */
#define KM_OBJECTS_PER_VERSION 2     /* at most: the keys of a pair */

/* The place of an object among the versions of its key. */
struct km_version {
    uint8_t series[KM_ID_LEN];
    uint32_t number;
    uint32_t current;       /* the number of the current version */
    Kml__Series__Mode mode; /* NONE: the object was never rotated */
    bool is_prepared;       /* as in kml.SeriesVersion */
    bool awaits_backup;
    bool only_signs;
    struct km_state_name first_name; /* as in kml.Series */

    /* The series has not changed after this log index. Several series share one such value. */
    uint64_t changed_index;
};

/* True for the current version, and for an object that was never rotated. */
bool km_version_is_current(const struct km_version *version);

/* True if `version` belongs to a transparently rotated key whose handle is the object `id`. */
bool km_version_is_handle(const struct km_version *version, const uint8_t id[KM_ID_LEN]);

/* Returns the version that the object `id` belongs to. Does not check that the object exists. */
struct km_version km_store_version_of(struct km_store *store, const uint8_t id[KM_ID_LEN]);

/* Returns the number of the version that was current at the log index `index`, if the series has
 * had another one since, and otherwise 0. A store remembers the last 4,096 such changes, and none
 * from before its snapshot was loaded. */
uint32_t km_store_former_version(struct km_store *store, const uint8_t series[KM_ID_LEN],
                                 uint64_t index);

/* Returns a copy of the series, stored or implied, that has the id `id` or contains the object
 * `id`; NULL only if there is no such object or series. The caller frees it with
 * kml__series__free_unpacked(series, NULL). */
Kml__Series *km_store_series(struct km_store *store, const uint8_t id[KM_ID_LEN]);

/* True if `series` is not stored yet. It then has no mode, and lacks the public key of a pair. */
bool km_series_is_implied(const Kml__Series *series);

/* Finds version `number` of the key that `id` names as for km_store_series, and returns a reference
 * to its object. Of a pair, that is the public key if `id` is a public key, and otherwise the
 * private key. Returns NULL if the version does not exist or that object was destroyed. */
const struct km_object *km_store_version_object(struct km_store *store, const uint8_t id[KM_ID_LEN],
                                                uint32_t number);

/* Returns a reference to an object with the value, and so the state, of `version` of `series`: its
 * first object or, if it was destroyed, a copy in the token. Returns NULL if there is none. */
const struct km_object *km_store_version_holder(struct km_store *store, const Kml__Series *series,
                                                const Kml__SeriesVersion *version);

/* Returns kml.LastUse.has_processed_data of the object `id`. */
bool km_store_has_processed_data(struct km_store *store, const uint8_t id[KM_ID_LEN]);

/* Returns version `number` (borrowed), or NULL if `series` does not list it. */
Kml__SeriesVersion *km_series_version(const Kml__Series *series, uint32_t number);

/* Returns the newest version that is not destroyed (borrowed), or NULL. */
const Kml__SeriesVersion *km_series_last(const Kml__Series *series);

/* Returns the most versions that a key in this mode can have. */
size_t km_series_limit(Kml__Series__Mode mode);

/* Returns the number of versions that are not destroyed. */
size_t km_series_count(const Kml__Series *series);

/* Returns the name of the state entry for the whole key with the series `id`. */
struct km_state_name km_series_state_name(const uint8_t id[KM_ID_LEN]);

/* The same for a secret. It goes by its name and its token's label, because the id of its series
 * changes with the token. */
struct km_state_name km_secret_state_name(const char *token_label, ProtobufCBinaryData name);
