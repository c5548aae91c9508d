/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and checks the metadata of objects, and derives fingerprints, quota charges and state names
 * from it. The metadata stays packed. It is checked on entry to be canonical (unpacking and packing
 * it yields the same bytes), so it can be scanned without being unpacked. Any thread.
 */
#include "common/object/metadata.h"
#include "common/pkcs11/attr.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/store/state/bytes.h"
#include "server/store/state/object.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

/* Bytes charged to a quota for the numeric fields, key state and framing of an object. */
#define NUMBERS_CHARGE 64

/* Field numbers from object.proto */
enum {
    METADATA_ATTRS = 8,
    METADATA_OWNER = 9,
    METADATA_SECRET_ID = 16,
    METADATA_NAMESPACE_TAG = 40,
    ATTR_TYPE = 1,
    ATTR_VALUE = 2,
};

/* Reads one field. `*ret_value` is the value of a varint or the length of a byte string, whose
 * content is `*ret_bytes`. Returns false at the end or on malformed input. */
static inline bool read_field(struct km_packed *c, uint64_t *ret_number,
                              ProtobufCBinaryData *ret_bytes, uint64_t *ret_value)
{
    uint64_t tag;

    if (!km_varint_read(&c->at, c->end, &tag) || !km_varint_read(&c->at, c->end, ret_value))
        return false;

    *ret_number = KM_WIRE_FIELD_OF(tag);
    *ret_bytes = (ProtobufCBinaryData){0};
    if (KM_WIRE_TYPE_OF(tag) == KM_WIRE_VARINT)
        return true;
    if (KM_WIRE_TYPE_OF(tag) != KM_WIRE_BYTES || *ret_value > (uint64_t)(c->end - c->at))
        return false;

    *ret_bytes = km_bytes(c->at, *ret_value);
    c->at += *ret_value;
    return true;
}

bool km_packed_read_attr(struct km_packed *metadata, uint64_t *ret_type,
                         ProtobufCBinaryData *ret_value)
{
    uint64_t number;
    uint64_t value;
    ProtobufCBinaryData bytes;

    do {
        if (!read_field(metadata, &number, &bytes, &value))
            return false;
    } while (number != METADATA_ATTRS);

    *ret_type = 0; /* proto3 omits zero values, and CKA_CLASS is 0 */
    *ret_value = (ProtobufCBinaryData){0};

    struct km_packed attr = {metadata->at - bytes.len, metadata->at};
    while (attr.at < attr.end) {
        if (!read_field(&attr, &number, &bytes, &value))
            return false;
        if (number == ATTR_TYPE)
            *ret_type = value;
        else if (number == ATTR_VALUE)
            *ret_value = bytes;
    }

    return true;
}

struct km_fingerprint km_fingerprint_of(uint64_t class, const uint8_t *metadata,
                                        size_t metadata_len)
{
    struct km_packed c = {metadata, metadata + metadata_len};
    ProtobufCBinaryData bytes;
    uint64_t number;
    uint64_t value;
    struct km_fingerprint secret = {.len = 0};

    /* Fields are packed in the order of their numbers. */
    while (class == CKO_SECRET_KEY && read_field(&c, &number, &bytes, &value)) {
        if (number == METADATA_SECRET_ID)
            secret = km_fingerprint_of_source(bytes);
        else if (number == METADATA_NAMESPACE_TAG)
            secret = km_fingerprint_toggle_tag(secret, (uint32_t)value);
    }

    while ((class == CKO_PUBLIC_KEY || class == CKO_PRIVATE_KEY) &&
           km_packed_read_attr(&c, &value, &bytes))
        if (value == CKA_PUBLIC_KEY_INFO)
            return km_fingerprint_of_source(bytes);

    return secret;
}

struct km_charge km_record_charge(const struct km_record *record)
{
    const struct km_object *object = &record->object;
    struct km_charge charge = {record->charged_to, object->seal_len + NUMBERS_CHARGE};
    struct km_packed metadata = {object->metadata, object->metadata + object->metadata_len};
    ProtobufCBinaryData bytes;
    uint64_t number;
    uint64_t len;

    for (const uint8_t *start = metadata.at; read_field(&metadata, &number, &bytes, &len);
         start = metadata.at) {
        if (bytes.data)
            charge.bytes += (uint64_t)(metadata.at - start);
        if (number == METADATA_OWNER && charge.identity.len == 0)
            charge.identity = bytes;
    }

    return charge;
}

/* --- the names of key states --- */

static_assert(KM_ID_LEN == KM_FINGERPRINT_LEN, "km_state_name.id holds either");

struct km_state_name km_state_name_of(struct km_fingerprint fingerprint, const uint8_t *id)
{
    struct km_state_name name = {0};

    if (fingerprint.len > 0) {
        name.kind = KM_STATE_OF_FINGERPRINT;
        memcpy(name.id, fingerprint.data, sizeof(name.id));
    } else if (id) {
        name.kind = KM_STATE_OF_OBJECT;
        memcpy(name.id, id, sizeof(name.id));
    }

    return name;
}

struct km_state_name km_state_name_from(ProtobufCBinaryData field)
{
    struct km_state_name name = {0};

    if (field.len == sizeof(name))
        memcpy(&name, field.data, sizeof(name));
    return name;
}

ProtobufCBinaryData km_state_name_bytes(const struct km_state_name *name)
{
    return km_bytes(name, name->kind ? sizeof(*name) : 0);
}

struct km_fingerprint km_state_name_fingerprint(struct km_state_name name)
{
    if (name.kind != KM_STATE_OF_FINGERPRINT)
        return (struct km_fingerprint){.len = 0};
    return km_fingerprint_from(km_bytes(name.id, sizeof(name.id)));
}

/* --- checks --- */

/* Consumes `tag` and a varint, if that has its shortest encoding and is not 0: its last byte must
 * not be 0, and a tenth byte can hold only one bit. */
static inline bool take_field(struct km_packed *c, uint8_t tag, uint64_t *ret)
{
    if (c->at == c->end || *c->at != tag)
        return false;

    const uint8_t *at = c->at + 1;
    if (!km_varint_read(&at, c->end, ret) || at[-1] == 0 || (at - c->at > 10 && at[-1] > 1))
        return false;

    c->at = at;
    return true;
}

/* Consumes the next field if it is an attribute, encoded exactly as protobuf-c would pack it. */
static bool take_canonical_attr(struct km_packed *metadata, struct km_stored_attr *ret)
{
    const uint8_t tag = KM_WIRE_TAG(METADATA_ATTRS, KM_WIRE_BYTES);
    struct km_packed c = *metadata;
    uint64_t len = 0;

    if (c.end - c.at >= 2 && c.at[0] == tag && c.at[1] == 0)
        c.at += 2; /* an empty attribute, whose length 0 take_field would refuse */
    else if (!take_field(&c, tag, &len) || len > (uint64_t)(c.end - c.at))
        return false;

    c.end = c.at + len;
    if (!take_field(&c, KM_WIRE_TAG(ATTR_TYPE, KM_WIRE_VARINT), &ret->type))
        ret->type = 0;
    if (!take_field(&c, KM_WIRE_TAG(ATTR_VALUE, KM_WIRE_BYTES), &len))
        len = 0;
    if (len != (uint64_t)(c.end - c.at))
        return false;

    ret->value = km_bytes(c.at, len);
    metadata->at = c.end;
    return true;
}

/* Consumes the fields that precede the attributes in canonical metadata. */
static void skip_to_attrs(struct km_packed *metadata)
{
    struct km_packed next = *metadata;
    ProtobufCBinaryData bytes;
    uint64_t number;
    uint64_t value;

    while (read_field(&next, &number, &bytes, &value) && number < METADATA_ATTRS)
        *metadata = next;
}

static bool attr_is_ulong(const struct km_stored_attr *attr, uint64_t value)
{
    return attr->value.len == 8 && km_attr_get_u64(attr->value.data) == value;
}

static enum km_err check_attrs(const struct km_stored_metadata *stored, struct km_error *error)
{
    const Kml__Metadata *metadata = stored->fields;

    if (stored->n_attrs + metadata->n_attrs > KM_ATTRS_MAX)
        return km_fail(error, KM_ERR_CORRUPT, "the object has too many attributes");

    for (size_t i = 0; i < stored->n_attrs; i++) {
        const struct km_stored_attr *attr = &stored->attrs[i];
        if (i && stored->attrs[i - 1].type >= attr->type)
            return km_fail(error, KM_ERR_CORRUPT, "the object's attributes are not sorted");
        if (attr->value.len > KM_ATTR_VALUE_MAX)
            return km_fail(error, KM_ERR_CORRUPT, "an attribute of the object is too long");
        if (attr->type == CKA_CLASS && !attr_is_ulong(attr, metadata->class_))
            return km_fail(error, KM_ERR_CORRUPT, "the object's class differs from CKA_CLASS");
        if (attr->type == CKA_KEY_TYPE && !attr_is_ulong(attr, metadata->key_type))
            return km_fail(error, KM_ERR_CORRUPT,
                           "the object's key type differs from CKA_KEY_TYPE");

        if (attr->type == CKA_PRIVATE &&
            (attr->value.len != 1 || attr->value.data[0] != (metadata->is_private ? 1 : 0)))
            return km_fail(error, KM_ERR_CORRUPT,
                           "the object's is_private differs from CKA_PRIVATE");
    }

    return KM_OK;
}

static enum km_err check_fields(const Kml__Metadata *metadata, struct km_error *error)
{
    if (!metadata)
        return km_fail(error, KM_ERR_CORRUPT, "object metadata cannot be decoded");
    if (km_has_unknown_fields(&metadata->base))
        return km_fail(error, KM_ERR_VERSION, "object metadata has an unknown field");
    if (metadata->id.len != KM_ID_LEN || metadata->token.len != KM_ID_LEN)
        return km_fail(error, KM_ERR_CORRUPT, "the object has an invalid id or token id");
    if (metadata->version == 0)
        return km_fail(error, KM_ERR_CORRUPT, "the object has no version");
    if (metadata->n_ancestors > KM_ANCESTORS_MAX ||
        metadata->n_ancestors != metadata->n_ancestors_revised)
        return km_fail(error, KM_ERR_CORRUPT, "the object's ancestors are malformed");
    if (metadata->secret_id.len != 0 && metadata->secret_id.len != KM_SECRET_ID_LEN)
        return km_fail(error, KM_ERR_CORRUPT, "the object's fingerprint has the wrong length");

    return KM_OK;
}

/* As km_metadata_read_stored. `rest` is a buffer of twice the length of `packed`. */
static enum km_err read_stored(ProtobufCBinaryData packed, uint8_t *rest,
                               ProtobufCAllocator *allocator, struct km_stored_metadata *ret,
                               struct km_error *error)
{
    const uint8_t *start = packed.data;
    struct km_packed tail = {start, start + packed.len};

    skip_to_attrs(&tail);
    size_t head_len = (size_t)(tail.at - start);

    ret->n_attrs = 0;
    while (ret->n_attrs < KM_ATTRS_MAX && take_canonical_attr(&tail, &ret->attrs[ret->n_attrs]))
        ret->n_attrs++;

    /* Unpack the rest, which includes any attribute that is misplaced or not canonical. */
    size_t len = head_len + (size_t)(tail.end - tail.at);
    uint8_t *again = rest + len;

    memcpy(rest, start, head_len);
    memcpy(rest + head_len, tail.at, len - head_len);
    ret->fields = kml__metadata__unpack(allocator, len, rest);

    KM_TRY(check_fields(ret->fields, error));
    KM_TRY(check_attrs(ret, error));

    bool is_in_order = tail.at == tail.end || KM_WIRE_FIELD_OF(*tail.at) > METADATA_ATTRS;
    if (!is_in_order || ret->fields->n_attrs != 0 ||
        kml__metadata__get_packed_size(ret->fields) != len ||
        memcmp(again, rest, kml__metadata__pack(ret->fields, again)) != 0)
        return km_fail(error, KM_ERR_CORRUPT, "object metadata is not in canonical form");

    return KM_OK;
}

enum km_err km_metadata_read_stored(ProtobufCBinaryData packed, struct km_stored_metadata *ret,
                                    struct km_error *error)
{
    KM_CLEANUP(km_freep) uint8_t *buffer = km_xrealloc(NULL, 2 * packed.len + 1);

    return read_stored(packed, buffer, &km_xallocator, ret, error);
}

bool km_metadata_is_well_formed(ProtobufCBinaryData packed, bool is_session)
{
    struct km_stored_metadata stored;

    if (packed.len == 0 ||
        km_message_check(&kml__metadata__descriptor, packed.data, packed.len, NULL) != KM_OK)
        return false;

    /* This runs for a request, so a lack of memory must not end the process. */
    uint8_t *buffer = malloc(2 * packed.len);
    if (!buffer)
        return false;

    bool is_valid = read_stored(packed, buffer, NULL /* allocator */, &stored, NULL) == KM_OK &&
                    stored.fields->is_session == is_session;
    free(buffer);

    for (struct km_stored_attr *attr = stored.attrs; attr < stored.attrs + stored.n_attrs; attr++)
        is_valid &= km_attr_is_valid(attr->type, attr->value.data, attr->value.len);

    kml__metadata__free_unpacked(stored.fields, NULL);
    return is_valid;
}
