/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes and tags the objects of a backup. A tag covers only bytes that the backup stores, so it
 * stays valid if a later release describes objects in another way. Any thread.
 */
#include "server/recovery/backup_object.h"

#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/store/store_series.h"

#include <assert.h>
#include <openssl/hmac.h>
#include <stdlib.h>
#include <string.h>

/* A client can make any number of copies, so the search for them is bounded. */
#define COPIES_MAX 16
#define KEY_NAMES_MAX (1 + 2 * COPIES_MAX)

enum km_backend_result km_backup_tag_key(struct km_backend *backend, uint32_t generation,
                                         uint8_t ret[KM_BACKUP_TAG_KEY_LEN])
{
    KM_TRY(km_backend_mac(backend, "backup", KM_MAC_FIRST, NULL, 0, ret));
    return km_backend_mac(backend, "backup", generation, NULL, 0, ret + KM_BACKUP_TAG_KEY_LEN / 2);
}

enum km_err km_backup_object_tag(const Kml__BackupObject *object,
                                 const uint8_t key[KM_BACKUP_TAG_KEY_LEN],
                                 uint8_t ret[KM_BACKUP_TAG_LEN])
{
    uint8_t hashes[2][KM_SHA256_LEN];
    uint8_t mac[EVP_MAX_MD_SIZE];

    /* Leave out the seal, which is bound to the metadata and may be moved to a newer master key. */
    km_sha256(object->record->metadata.data, object->record->metadata.len, hashes[0]);
    km_sha256(object->description.data, object->description.len, hashes[1]);
    if (!HMAC(EVP_sha256(), key, KM_BACKUP_TAG_KEY_LEN, (const uint8_t *)hashes, sizeof(hashes),
              mac, NULL))
        return KM_ERR_NOMEM;

    memcpy(ret, mac, KM_BACKUP_TAG_LEN);
    return KM_OK;
}

bool km_backup_object_is_authentic(const Kml__BackupObject *object,
                                   const uint8_t key[KM_BACKUP_TAG_KEY_LEN])
{
    uint8_t tag[KM_BACKUP_TAG_LEN];

    return object->record && object->tag.len == sizeof(tag) &&
           km_backup_object_tag(object, key, tag) == KM_OK &&
           CRYPTO_memcmp(tag, object->tag.data, sizeof(tag)) == 0;
}

/* Activates the versions that have waited for this backup, as the cluster does afterwards. */
static void record_backup(struct km_store *store)
{
    Kml__BackupRecord backup = KML__BACKUP_RECORD__INIT;

    backup.index = km_store_index(store);
    km_store_set_backup(store, &backup);
}

/* --- writing --- */

struct writer {
    struct km_store *store;
    const uint8_t *key;
    ProtobufCBinaryData *snapshot;
    enum km_err err;
};

/* See kml.VersionPlace. */
struct key_names {
    struct km_state_name names[KEY_NAMES_MAX];
    ProtobufCBinaryData fields[KEY_NAMES_MAX];
    size_t n;
};

static void add_name(struct key_names *list, struct km_state_name name)
{
    assert(list->n < KEY_NAMES_MAX);
    list->names[list->n] = name;
    list->fields[list->n] = km_state_name_bytes(&list->names[list->n]);
    list->n++;
}

/* Adds the names of the other secret or private keys that have the value of `key`. */
static void add_copies(struct km_store *store, const struct km_object *key, struct key_names *list)
{
    struct km_copy_cursor cursor = {.skips_public_keys = true};
    const struct km_object *copy;
    size_t n = 0;

    while (key->class != CKO_PUBLIC_KEY && n < COPIES_MAX &&
           (copy = km_store_next_copy(store, key->token, key->fingerprint, &cursor))) {
        if (copy != key) {
            const struct km_version version = km_store_version_of(store, copy->id);

            add_name(list, km_series_state_name(version.series));
            if (version.number > 1)
                add_name(list, version.first_name);
            n++;
        }

        km_object_unref(copy);
    }
}

/* Returns the packed kml.BackupDescription of `stored`. The caller frees `ret->data`. */
static enum km_err describe(struct km_store *store, const struct km_object *stored,
                            ProtobufCBinaryData *ret)
{
    struct km_version version = km_store_version_of(store, stored->id);
    struct km_token token = {0};
    Kml__KeyStatus status = km_store_key_state(store, stored).stored;
    Kml__VersionPlace place = KML__VERSION_PLACE__INIT;
    Kml__BackupDescription description = KML__BACKUP_DESCRIPTION__INIT;
    struct key_names names = {0};

    km_store_token(store, stored->token, &token);
    token.label[km_token_label_len(token.label)] = '\0';
    if (status.state != KML__KEY_STATUS__STATE__ACTIVE)
        description.status = &status;

    place.series = km_bytes(version.series, KM_ID_LEN);
    place.mode = version.mode;
    place.number = version.number;
    place.current = version.current;
    place.is_prepared = version.is_prepared;
    place.only_signs = version.only_signs;
    place.has_processed_data = km_store_has_processed_data(store, stored->id);
    place.first_name = km_state_name_bytes(&version.first_name);

    if (version.number > 1 && place.first_name.len > 0)
        add_name(&names, version.first_name);
    add_copies(store, stored, &names);
    place.key_names = names.fields;
    place.n_key_names = names.n;

    description.token = token.label;
    description.place = &place;
    description.time_ms = km_store_time_ms(store);
    return km_message_pack(&description.base, ret);
}

static enum km_err append(ProtobufCBinaryData *snapshot, Kml__BackupObject *object)
{
    Kml__Snapshot field = KML__SNAPSHOT__INIT;

    field.backup_objects = &object;
    field.n_backup_objects = 1;

    uint8_t *data = realloc(snapshot->data, snapshot->len + kml__snapshot__get_packed_size(&field));
    if (!data)
        return KM_ERR_NOMEM;

    snapshot->data = data;
    snapshot->len += kml__snapshot__pack(&field, data + snapshot->len);
    return KM_OK;
}

static bool add_object(void *arg, const struct km_object *stored)
{
    struct writer *w = arg;
    Kml__Object record = km_object_record(stored);
    Kml__BackupObject object = KML__BACKUP_OBJECT__INIT;
    uint8_t tag[KM_BACKUP_TAG_LEN];

    object.id = km_bytes(stored->id, KM_ID_LEN);
    object.record = &record;
    object.tag = km_bytes(tag, sizeof(tag));

    w->err = describe(w->store, stored, &object.description);
    if (!w->err)
        w->err = km_backup_object_tag(&object, w->key, tag);

    object.record = NULL; /* the snapshot has it already */
    if (!w->err)
        w->err = append(w->snapshot, &object);

    free(object.description.data);
    return !w->err;
}

enum km_err km_backup_add_objects(ProtobufCBinaryData *snapshot, struct km_store *store,
                                  const uint8_t key[KM_BACKUP_TAG_KEY_LEN])
{
    struct writer w = {.store = store, .key = key, .snapshot = snapshot};

    record_backup(store);
    KM_TRY(km_store_walk(store, add_object, &w));
    return w.err;
}

/* --- reading --- */

static enum km_err visit_object(ProtobufCBinaryData packed, struct km_store *store,
                                km_backup_visit_fn *visit, void *arg)
{
    KM_CLEANUP(km_message_freep)
    Kml__BackupObject *found = kml__backup_object__unpack(NULL, packed.len, packed.data);
    if (!found || found->id.len != KM_ID_LEN || found->tag.len != KM_BACKUP_TAG_LEN)
        return KM_ERR_CORRUPT;

    KM_CLEANUP(km_message_freep)
    Kml__BackupDescription *description =
        kml__backup_description__unpack(NULL, found->description.len, found->description.data);
    if (!description || !description->place)
        return KM_ERR_CORRUPT;

    const struct km_object *stored = km_store_object(store, found->id.data);
    if (!stored)
        return KM_ERR_CORRUPT;

    Kml__Object record = km_object_record(stored);
    Kml__BackupObject object = KML__BACKUP_OBJECT__INIT;

    object.record = &record;
    object.description = found->description;
    object.tag = found->tag;

    enum km_err err = visit ? visit(arg, &object, description) : KM_OK;
    km_object_unref(stored);
    return err;
}

enum km_err km_backup_each_object(ProtobufCBinaryData snapshot, struct km_store *store,
                                  km_backup_visit_fn *visit, void *arg)
{
    ProtobufCBinaryData packed = {0};
    size_t n = 0;

    record_backup(store);
    for (; km_snapshot_next_backup_object(snapshot, &packed); n++)
        KM_TRY(visit_object(packed, store, visit, arg));
    return n == km_store_object_count(store) ? KM_OK : KM_ERR_CORRUPT;
}
