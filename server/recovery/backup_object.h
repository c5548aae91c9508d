/* SPDX-License-Identifier: Apache-2.0
 *
 * The single objects of a backup, for `keymoot key restore`. The server that makes a backup gives
 * each object a description and a tag, by which the cluster later recognizes it. A seal is not
 * enough for that: public keys have none, and it covers neither the token's label nor the object's
 * state and version number. Any thread.
 */
#pragma once

#include "server/backend/backend.h"
#include "server/store/store.h"

#define KM_BACKUP_TAG_LEN 16
#define KM_BACKUP_TAG_KEY_LEN 64

/* Derives the key for tags. Its first half identifies the cluster and never changes. Its second
 * half depends only on the master key of `generation`, so that tags end with that key. The
 * caller wipes it. Errors: those of the back end's `mac`. */
enum km_backend_result km_backup_tag_key(struct km_backend *backend, uint32_t generation,
                                         uint8_t ret[KM_BACKUP_TAG_KEY_LEN]);

/* Computes a truncated HMAC-SHA-256 of the metadata and the description of `object`, which must
 * have a record. Errors: KM_ERR_NOMEM. */
enum km_err km_backup_object_tag(const Kml__BackupObject *object,
                                 const uint8_t key[KM_BACKUP_TAG_KEY_LEN],
                                 uint8_t ret[KM_BACKUP_TAG_LEN]) KM_CHECKED;

/* True if `object` has a record, and the tag that `key` gives. */
bool km_backup_object_is_authentic(const Kml__BackupObject *object,
                                   const uint8_t key[KM_BACKUP_TAG_KEY_LEN]);

/* Appends the descriptions and tags of all objects to the malloc'ed `snapshot`, the last part of
 * one of `store`. It may be moved, and stays the caller's. Records the backup in `store`. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_backup_add_objects(ProtobufCBinaryData *snapshot, struct km_store *store,
                                  const uint8_t key[KM_BACKUP_TAG_KEY_LEN]) KM_CHECKED;

typedef enum km_err km_backup_visit_fn(void *arg, const Kml__BackupObject *object,
                                       const Kml__BackupDescription *description);

/* Calls `visit`, unless NULL, for each object (borrowed, with its record) of `store`, which is
 * loaded from the backup's `snapshot`. Records that backup in `store`. Errors: the first of
 * `visit`; KM_ERR_CORRUPT if a description or a tag is missing or malformed. */
enum km_err km_backup_each_object(ProtobufCBinaryData snapshot, struct km_store *store,
                                  km_backup_visit_fn *visit, void *arg) KM_CHECKED;
