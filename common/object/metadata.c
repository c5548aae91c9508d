/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds and edits object metadata. Every field is malloc'ed and the attributes are sorted by type,
 * so the metadata packs to the same bytes on every server. No state; any thread.
 */
#include "common/object/metadata.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/secret_object.h"
#include "common/util/hex.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <openssl/rand.h>

#include <stdlib.h>
#include <string.h>

enum km_err km_metadata_bytes(ProtobufCBinaryData *field, const void *data, size_t len)
{
    uint8_t *copy = malloc(len > 0 ? len : 1);

    if (!copy)
        return KM_ERR_NOMEM;
    if (len > 0)
        memcpy(copy, data, len);

    free(field->data);
    field->data = copy;
    field->len = len;
    return KM_OK;
}

enum km_err km_metadata_string(char **field, const char *value)
{
    char *copy = strdup(value);

    if (!copy)
        return KM_ERR_NOMEM;
    if (*field != protobuf_c_empty_string)
        free(*field);

    *field = copy;
    return KM_OK;
}

enum km_err km_metadata_set_id(Kml__Metadata *metadata, const uint8_t id[KM_OBJECT_ID_LEN])
{
    char hex[KM_HEX_SIZE(KM_OBJECT_ID_LEN)];

    km_hex_encode(id, KM_OBJECT_ID_LEN, hex, sizeof(hex));
    KM_TRY(km_metadata_bytes(&metadata->id, id, KM_OBJECT_ID_LEN));
    return km_metadata_put(metadata, CKA_UNIQUE_ID, hex, strlen(hex));
}

enum km_err km_metadata_set_random_id(Kml__Metadata *metadata)
{
    uint8_t id[KM_OBJECT_ID_LEN];

    return RAND_bytes(id, sizeof(id)) == 1 ? km_metadata_set_id(metadata, id) : KM_ERR_CRYPTO;
}

enum km_err km_metadata_new(Kml__Metadata **ret)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = malloc(sizeof(*metadata));
    if (!metadata)
        return KM_ERR_NOMEM;

    kml__metadata__init(metadata);
    metadata->version = 1;
    KM_TRY(km_metadata_set_random_id(metadata));

    *ret = KM_TAKE(metadata);
    return KM_OK;
}

Kml__Metadata *km_metadata_unpack(const Kml__Object *record)
{
    return kml__metadata__unpack(NULL, record->metadata.len, record->metadata.data);
}

void km_object_clear(Kml__Object *record)
{
    free(record->metadata.data);
    free(record->seal.data);
    kml__object__init(record);
}

/* Returns the index of the attribute, or the index at which to insert it. */
static size_t lower_bound(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    size_t low = 0;
    size_t high = metadata->n_attrs;

    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (metadata->attrs[middle]->type < type)
            low = middle + 1;
        else
            high = middle;
    }

    return low;
}

const Kml__Attr *km_metadata_find(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    size_t i = lower_bound(metadata, type);

    return i < metadata->n_attrs && metadata->attrs[i]->type == type ? metadata->attrs[i] : NULL;
}

const ProtobufCBinaryData *km_metadata_value(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    const Kml__Attr *attr = km_metadata_find(metadata, type);

    return attr ? &attr->value : NULL;
}

bool km_attr_is(const Kml__Attr *attr, const ProtobufCBinaryData *value)
{
    return attr && km_bytes_equal(attr->value, *value);
}

bool km_metadata_same_value(const Kml__Metadata *a, const Kml__Metadata *b, CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = km_metadata_value(a, type);

    return value && km_attr_is(km_metadata_find(b, type), value);
}

bool km_metadata_bool(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, bool absent)
{
    const Kml__Attr *attr = km_metadata_find(metadata, type);

    return attr && attr->value.len == 1 ? attr->value.data[0] != 0 : absent;
}

CK_ULONG km_metadata_ulong(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, CK_ULONG absent)
{
    const Kml__Attr *attr = km_metadata_find(metadata, type);

    return attr && attr->value.len == 8 ? km_attr_get_u64(attr->value.data) : absent;
}

bool km_metadata_is_key(const Kml__Metadata *metadata)
{
    return metadata->class_ == CKO_PUBLIC_KEY || km_metadata_is_secret_or_private_key(metadata);
}

bool km_metadata_is_secret_or_private_key(const Kml__Metadata *metadata)
{
    return metadata->class_ == CKO_PRIVATE_KEY || metadata->class_ == CKO_SECRET_KEY;
}

bool km_metadata_has_sealed_value(const Kml__Metadata *metadata)
{
    return km_metadata_is_secret_or_private_key(metadata) ||
           (metadata->class_ == CKO_DATA && !km_metadata_find(metadata, CKA_VALUE));
}

bool km_metadata_is_named_secret(const Kml__Metadata *metadata)
{
    return km_metadata_find(metadata, CKA_KEYMOOT_SECRET) != NULL;
}

bool km_metadata_belongs_to_secret(const Kml__Metadata *metadata)
{
    return km_metadata_is_named_secret(metadata) ||
           km_metadata_find(metadata, CKA_KEYMOOT_CUSTOM_METADATA);
}

uint64_t km_metadata_deleted_ms(const Kml__Metadata *metadata)
{
    return km_metadata_ulong(metadata, CKA_KEYMOOT_DELETED_MS, 0);
}

bool km_metadata_is_readable(const Kml__Metadata *metadata)
{
    return !km_metadata_bool(metadata, CKA_SENSITIVE, true) &&
           km_metadata_bool(metadata, CKA_EXTRACTABLE, false);
}

Kml__Attr *km_attr_new(CK_ATTRIBUTE_TYPE type, const void *value, size_t len)
{
    Kml__Attr *attr = malloc(sizeof(*attr));

    if (!attr)
        return NULL;

    kml__attr__init(attr);
    attr->type = type;
    if (km_metadata_bytes(&attr->value, value, len) == KM_OK)
        return attr;

    free(attr);
    return NULL;
}

enum km_err km_metadata_put(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const void *value,
                            size_t len)
{
    size_t i = lower_bound(metadata, type);

    if (i < metadata->n_attrs && metadata->attrs[i]->type == type)
        return km_metadata_bytes(&metadata->attrs[i]->value, value, len);

    KM_CLEANUP(km_message_freep) Kml__Attr *attr = km_attr_new(type, value, len);
    if (!attr)
        return KM_ERR_NOMEM;

    Kml__Attr **grown = realloc(metadata->attrs, (metadata->n_attrs + 1) * sizeof(*grown));
    if (!grown)
        return KM_ERR_NOMEM;

    memmove(grown + i + 1, grown + i, (metadata->n_attrs - i) * sizeof(grown[0]));
    grown[i] = KM_TAKE(attr);
    metadata->attrs = grown;
    metadata->n_attrs++;
    return KM_OK;
}

enum km_err km_metadata_put_bool(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, bool value)
{
    uint8_t byte = value;

    return km_metadata_put(metadata, type, &byte, 1);
}

enum km_err km_metadata_put_ulong(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, CK_ULONG value)
{
    uint8_t bytes[8];

    km_attr_put_u64(bytes, value);
    return km_metadata_put(metadata, type, bytes, sizeof(bytes));
}

void km_metadata_remove(Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    size_t i = lower_bound(metadata, type);

    if (i == metadata->n_attrs || metadata->attrs[i]->type != type)
        return;

    kml__attr__free_unpacked(metadata->attrs[i], NULL);
    metadata->n_attrs--;
    memmove(metadata->attrs + i, metadata->attrs + i + 1,
            (metadata->n_attrs - i) * sizeof(metadata->attrs[0]));
}

void km_secret_attrs_free(Kml__Attr **secrets, size_t n)
{
    for (size_t i = 0; i < n; i++) {
        km_wipe(secrets[i]->value.data, secrets[i]->value.len);
        kml__attr__free_unpacked(secrets[i], NULL);
    }

    free(secrets);
}
