/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes and tags the objects of a backup. The server and `keymoot key restore` use the same
 * walk, so a backup needs to store only the tags. Any thread.
 */
#include "server/recovery/backup_object.h"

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
    KM_TRY(backend->ops->mac(backend, "backup", KM_MAC_FIRST, NULL, 0, ret));
    return backend->ops->mac(backend, "backup", generation, NULL, 0,
                             ret + KM_BACKUP_TAG_KEY_LEN / 2);
}

enum km_err km_backup_object_tag(const Kml__BackupObject *object,
                                 const uint8_t key[KM_BACKUP_TAG_KEY_LEN],
                                 uint8_t ret[KM_BACKUP_TAG_LEN])
{
    Kml__BackupObject covered = *object;
    Kml__Object record = *object->record;
    uint8_t mac[EVP_MAX_MD_SIZE];

    /* Leave out the seal, which is bound to the metadata and may be moved to a newer master key. */
    record.seal = covered.tag = (ProtobufCBinaryData){0};
    covered.record = &record;

    KM_CLEANUP(km_freep) uint8_t *packed = malloc(kml__backup_object__get_packed_size(&covered));
    if (!packed || !HMAC(EVP_sha256(), key, KM_BACKUP_TAG_KEY_LEN, packed,
                         kml__backup_object__pack(&covered, packed), mac, NULL))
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

struct walk {
    struct km_store *store;
    uint8_t *tag; /* of the next object */
    km_backup_visit_fn *visit;
    void *arg;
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

static bool describe(void *arg, const struct km_object *stored)
{
    struct walk *walk = arg;
    struct km_version version = km_store_version_of(walk->store, stored->id);
    struct km_token token = {0};
    Kml__KeyStatus status = km_store_key_state(walk->store, stored).stored;
    Kml__Object record = km_object_record(stored);
    Kml__VersionPlace place = KML__VERSION_PLACE__INIT;
    Kml__BackupObject object = KML__BACKUP_OBJECT__INIT;
    struct key_names names = {0};

    km_store_token(walk->store, stored->token, &token);
    token.label[km_token_label_len(token.label)] = '\0';
    if (status.state != KML__KEY_STATUS__STATE__ACTIVE)
        object.status = &status;

    place.series = km_bytes(version.series, KM_ID_LEN);
    place.mode = version.mode;
    place.number = version.number;
    place.current = version.current;
    place.is_prepared = version.is_prepared;
    place.first_name = km_state_name_bytes(&version.first_name);

    if (version.number > 1 && place.first_name.len > 0)
        add_name(&names, version.first_name);
    add_copies(walk->store, stored, &names);
    place.key_names = names.fields;
    place.n_key_names = names.n;

    object.record = &record;
    object.token = token.label;
    object.place = &place;
    object.time_ms = km_store_time_ms(walk->store);
    object.tag = km_bytes(walk->tag, KM_BACKUP_TAG_LEN);

    walk->tag += KM_BACKUP_TAG_LEN;
    walk->err = walk->visit(walk->arg, &object);
    return !walk->err;
}

enum km_err km_backup_each_object(ProtobufCBinaryData snapshot, struct km_store *store,
                                  km_backup_visit_fn *visit, void *arg)
{
    size_t tags_len = km_store_object_count(store) * KM_BACKUP_TAG_LEN;
    struct walk walk = {.store = store, .visit = visit, .arg = arg};
    Kml__BackupRecord backup = KML__BACKUP_RECORD__INIT;

    /* Activate the versions that have waited for this backup, as the cluster then did. */
    backup.index = km_store_index(store);
    km_store_set_backup(store, &backup);

    assert(tags_len <= snapshot.len); /* each object takes more room than its tag */
    walk.tag = snapshot.data + snapshot.len - tags_len;

    KM_TRY(km_store_walk(store, describe, &walk));
    return walk.err;
}

static enum km_err fill_tag(void *key, const Kml__BackupObject *object)
{
    return km_backup_object_tag(object, key, object->tag.data);
}

enum km_err km_backup_add_tags(ProtobufCBinaryData *snapshot, struct km_store *store,
                               const uint8_t key[KM_BACKUP_TAG_KEY_LEN])
{
    Kml__Snapshot tail = KML__SNAPSHOT__INIT;
    uint8_t *data = NULL;

    /* Append the field with zeros, and then fill it in place. */
    tail.backup_tags.len = km_store_object_count(store) * KM_BACKUP_TAG_LEN;
    tail.backup_tags.data = calloc(tail.backup_tags.len + 1, 1);
    if (tail.backup_tags.data)
        data = realloc(snapshot->data, snapshot->len + kml__snapshot__get_packed_size(&tail));
    if (data) {
        snapshot->data = data;
        snapshot->len += kml__snapshot__pack(&tail, data + snapshot->len);
    }

    free(tail.backup_tags.data);
    if (!data)
        return KM_ERR_NOMEM;
    return km_backup_each_object(*snapshot, store, fill_tag, (void *)key);
}
