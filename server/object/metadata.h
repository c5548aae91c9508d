/* SPDX-License-Identifier: Apache-2.0
 *
 * Object heads in memory: building, reading, copying. Everything is malloc'ed, so that
 * kml__metadata__free_unpacked(metadata, NULL) frees it. Attributes stay sorted by type, so equal
 * heads pack to equal bytes. No state; any thread.
 */
#ifndef KM_OBJECT_METADATA_H
#define KM_OBJECT_METADATA_H

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"
#include "server/object/object.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_OBJECT_ID_LEN 16
#define KM_SECRET_ID_LEN 16
#define KM_SECRET_ID_REQUESTED \
    1 /* a `material` so long, of whatever content, asks the back end for the real one */

/* An empty metadata with a fresh random id, version 1. Errors: KM_ERR_NOMEM, KM_ERR_CRYPTO (no
 * randomness). */
enum km_err km_metadata_new(Kml__Metadata **ret) KM_CHECKED;
/* A deep copy. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_dup(const Kml__Metadata *metadata, Kml__Metadata **ret) KM_CHECKED;
/* Gives `metadata` a fresh random id and CKA_UNIQUE_ID (the id in hex). Errors: KM_ERR_NOMEM,
 * KM_ERR_CRYPTO. */
enum km_err km_metadata_set_random_id(Kml__Metadata *metadata) KM_CHECKED;
/* The same with a given id. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_set_id(Kml__Metadata *metadata,
                               const uint8_t id[KM_OBJECT_ID_LEN]) KM_CHECKED;
/* Replaces a malloc'ed bytes field (token, ...) by a copy of `data`. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_bytes(ProtobufCBinaryData *field, const void *data, size_t len) KM_CHECKED;
/* Replaces a malloc'ed string field (owner, backend) by a copy. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_string(char **field, const char *value) KM_CHECKED;
/* Packs into malloc'ed memory. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_pack(const Kml__Metadata *metadata, ProtobufCBinaryData *ret) KM_CHECKED;

/* The attribute, borrowed, or NULL. */
const Kml__Attr *km_metadata_find(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type);
/* The attribute's value, borrowed, or NULL if the object has no such attribute. */
const ProtobufCBinaryData *km_metadata_value(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type);
/* Whether there is the attribute (NULL: not), with just this value. */
bool km_attr_is(const Kml__Attr *attr, const ProtobufCBinaryData *value);
bool km_metadata_bool(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, bool absent);
CK_ULONG km_metadata_ulong(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, CK_ULONG absent);

/* A private or secret key: what has a value to keep. */
bool km_metadata_has_secret(const Kml__Metadata *metadata);
/* Programs may read its value: neither CKA_SENSITIVE nor unextractable. For keys with a secret. */
bool km_metadata_is_readable(const Kml__Metadata *metadata);

/* Adds or replaces an attribute, keeping the order. Errors: KM_ERR_NOMEM (metadata unchanged). */
enum km_err km_metadata_put(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const void *value,
                            size_t len) KM_CHECKED;
enum km_err km_metadata_put_bool(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type,
                                 bool value) KM_CHECKED;
enum km_err km_metadata_put_ulong(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type,
                                  CK_ULONG value) KM_CHECKED;
/* Takes the attribute away, if it is there. */
void km_metadata_remove(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type);

/* One attribute of its own, malloc'ed (kml__attr__free_unpacked), or NULL when memory is short. */
Kml__Attr *km_attr_new(CK_ATTRIBUTE_TYPE type, const void *value, size_t len);

/* Whether two fields have the same length and bytes. Not in constant time, so not for secrets. */
bool km_bytes_are_equal(const ProtobufCBinaryData *a, const ProtobufCBinaryData *b);

#endif
