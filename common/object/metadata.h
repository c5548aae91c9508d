/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds, reads and copies object metadata. Every field is malloc'ed, so
 * kml__metadata__free_unpacked(metadata, NULL) frees all of it. Attributes stay sorted by type, so
 * equal metadata packs to equal bytes. No state; any thread.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"
#include "common/object/object.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_OBJECT_ID_LEN 16
#define KM_SECRET_ID_LEN 16

/* A secret_id of this length is a placeholder that asks the back end to compute the real one. */
#define KM_SECRET_ID_REQUESTED 1

/* Allocates metadata with a random id and version 1. Errors: KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_metadata_new(Kml__Metadata **ret) KM_CHECKED;

/* Unpacks a record's metadata without authenticating it. NULL: malformed, or out of memory. */
Kml__Metadata *km_metadata_unpack(const Kml__Object *record);

/* Frees a record's malloc'ed metadata and seal, and leaves it empty. */
void km_object_clear(Kml__Object *record);

/* Sets a random id, and CKA_UNIQUE_ID to the id in hexadecimal. Errors: KM_ERR_NOMEM,
 * KM_ERR_CRYPTO. */
enum km_err km_metadata_set_random_id(Kml__Metadata *metadata) KM_CHECKED;

/* Like km_metadata_set_random_id, with a given id. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_set_id(Kml__Metadata *metadata,
                               const uint8_t id[KM_OBJECT_ID_LEN]) KM_CHECKED;

/* Replaces a malloc'ed bytes field (token, ...) by a copy of `data`. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_bytes(ProtobufCBinaryData *field, const void *data, size_t len) KM_CHECKED;

/* Replaces a malloc'ed string field (owner, backend) by a copy. Errors: KM_ERR_NOMEM. */
enum km_err km_metadata_string(char **field, const char *value) KM_CHECKED;

/* Returns the attribute (borrowed), or NULL if it is absent. */
const Kml__Attr *km_metadata_find(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type);

/* Returns the attribute's value (borrowed), or NULL if it is absent. */
const ProtobufCBinaryData *km_metadata_value(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type);

/* True if `attr` is not NULL and has exactly this value. */
bool km_attr_is(const Kml__Attr *attr, const ProtobufCBinaryData *value);

/* True if both objects have the attribute, with the same value. */
bool km_metadata_same_value(const Kml__Metadata *a, const Kml__Metadata *b, CK_ATTRIBUTE_TYPE type);

/* Return the value of a CK_BBOOL or CK_ULONG attribute, or `absent` if it is missing or
 * malformed. */
bool km_metadata_bool(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, bool absent);
CK_ULONG km_metadata_ulong(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, CK_ULONG absent);

/* True for public, private and secret keys. */
bool km_metadata_is_key(const Kml__Metadata *metadata);

/* True for private and secret keys. */
bool km_metadata_is_secret_or_private_key(const Kml__Metadata *metadata);

/* True for private and secret keys, and for data objects whose value is sealed. */
bool km_metadata_has_sealed_value(const Kml__Metadata *metadata);

/* True for a version of a secret (common/pkcs11/secret_object.h). */
bool km_metadata_is_named_secret(const Kml__Metadata *metadata);

/* True for a version of a secret, and for the object that holds its custom metadata. */
bool km_metadata_belongs_to_secret(const Kml__Metadata *metadata);

/* Returns the cluster time at which a version of a secret was deleted, or 0. */
uint64_t km_metadata_deleted_ms(const Kml__Metadata *metadata);

/* True if applications may read the key's secret: it is CKA_EXTRACTABLE and not CKA_SENSITIVE. */
bool km_metadata_is_readable(const Kml__Metadata *metadata);

/* Adds or replaces an attribute, keeping the order. Errors: KM_ERR_NOMEM (metadata unchanged). */
enum km_err km_metadata_put(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const void *value,
                            size_t len) KM_CHECKED;

/* Like km_metadata_put, for CK_BBOOL and CK_ULONG values. */
enum km_err km_metadata_put_bool(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type,
                                 bool value) KM_CHECKED;
enum km_err km_metadata_put_ulong(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type,
                                  CK_ULONG value) KM_CHECKED;

/* Removes the attribute, if it is present. */
void km_metadata_remove(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type);

/* Allocates an attribute with a copy of `value`, or returns NULL if out of memory. Free it with
 * kml__attr__free_unpacked. */
Kml__Attr *km_attr_new(CK_ATTRIBUTE_TYPE type, const void *value, size_t len);

/* Wipes and frees `n` secret attributes and their array. NULL is allowed. */
void km_secret_attrs_free(Kml__Attr **secrets, size_t n);
