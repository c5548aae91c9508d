/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes protobuf messages within limits, and has helpers that pack, copy and build them.
 * protobuf-c has no decoding limits. It merges each further occurrence of a singular field by
 * copying the earlier ones, which takes quadratic time and memory, and it keeps unknown fields and
 * writes them out again. This pass over the wire format refuses such input before protobuf-c sees
 * it. See "Encoding" in the Protocol Buffers documentation.
 */
#include "common/wire/message.h"

#include "common/util/bytes.h"
#include "common/util/try.h"

#include <assert.h>
#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <stdlib.h>

#define DECLARED_FIELDS_MAX 128 /* in one message type of our .proto files */

static enum km_err check_message(const ProtobufCMessageDescriptor *descriptor, struct km_reader in,
                                 unsigned depth, unsigned *n_fields, struct km_error *error);

static enum km_err malformed(struct km_error *error)
{
    return km_fail(error, KM_ERR_PROTO, "the message is not valid protobuf");
}

/* Ignoring what is unknown could drop a restriction that the sender relies on. */
static enum km_err unknown(const char *what, uint64_t number, const char *type,
                           struct km_error *error)
{
    return km_fail(error, KM_ERR_UNSUPPORTED,
                   "the %s %" PRIu64 " of %s is unknown to this release" KM_REMEDY
                   "upgrade the servers",
                   what, number, type);
}

static bool read_varint(struct km_reader *in, uint64_t *ret)
{
    uint64_t value = 0;
    const uint8_t *byte;

    for (unsigned shift = 0; shift < 64 && (byte = km_get(in, 1)); shift += 7) {
        value |= (uint64_t)(*byte & 0x7f) << shift;
        if (*byte < 0x80) {
            *ret = value;
            return true;
        }
    }

    return false;
}

/* Reads one value: a varint into `ret_number`, anything else into `ret_bytes`. */
static bool read_value(struct km_reader *in, unsigned wire_type, uint64_t *ret_number,
                       struct km_reader *ret_bytes)
{
    uint64_t len;

    switch (wire_type) {
    case PROTOBUF_C_WIRE_TYPE_VARINT:
        return read_varint(in, ret_number);
    case PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED:
        if (!read_varint(in, &len) || len > in->len)
            return false;
        *ret_bytes = (struct km_reader){.data = km_get(in, (size_t)len), .len = (size_t)len};
        return true;
    default: /* no request has fixed-width numbers or groups */
        return false;
    }
}

static bool is_number(const ProtobufCFieldDescriptor *field)
{
    return field->type != PROTOBUF_C_TYPE_STRING && field->type != PROTOBUF_C_TYPE_BYTES &&
           field->type != PROTOBUF_C_TYPE_MESSAGE;
}

/* The index under which an occurrence is recorded. The members of a oneof share the first one's. */
static size_t presence_index(const ProtobufCMessageDescriptor *descriptor,
                             const ProtobufCFieldDescriptor *field)
{
    size_t i = 0;

    if (!(field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF))
        return (size_t)(field - descriptor->fields);

    while (descriptor->fields[i].quantifier_offset != field->quantifier_offset)
        i++;
    return i;
}

static enum km_err count_field(unsigned *n_fields, struct km_error *error)
{
    if (++*n_fields > KM_MESSAGE_FIELDS_MAX)
        return km_fail(error, KM_ERR_PROTO, "the message exceeds the limit of %d fields",
                       KM_MESSAGE_FIELDS_MAX);
    return KM_OK;
}

static enum km_err check_number(const ProtobufCFieldDescriptor *field, uint64_t number,
                                struct km_error *error)
{
    if (!is_number(field))
        return malformed(error);
    if (field->type != PROTOBUF_C_TYPE_ENUM)
        return KM_OK;

    const ProtobufCEnumDescriptor *values = field->descriptor;
    if (number > INT32_MAX || !protobuf_c_enum_descriptor_get_value(values, (int)number))
        return unknown("value", number, values->name, error);

    return KM_OK;
}

static enum km_err check_packed_numbers(const ProtobufCFieldDescriptor *field, struct km_reader in,
                                        unsigned *n_fields, struct km_error *error)
{
    uint64_t number;

    if (field->label != PROTOBUF_C_LABEL_REPEATED)
        return malformed(error);

    while (in.len > 0) {
        if (!read_varint(&in, &number))
            return malformed(error);

        KM_TRY(count_field(n_fields, error));
        KM_TRY(check_number(field, number, error));
    }

    return KM_OK;
}

static enum km_err check_bytes(const ProtobufCFieldDescriptor *field, struct km_reader bytes,
                               unsigned depth, unsigned *n_fields, struct km_error *error)
{
    if (is_number(field))
        return check_packed_numbers(field, bytes, n_fields, error);
    if (field->type == PROTOBUF_C_TYPE_MESSAGE)
        return check_message(field->descriptor, bytes, depth + 1, n_fields, error);
    if (field->type == PROTOBUF_C_TYPE_STRING && memchr(bytes.data, 0, bytes.len))
        return km_fail(error, KM_ERR_PROTO, "the message has a NUL byte in a string");

    return KM_OK;
}

static enum km_err check_message(const ProtobufCMessageDescriptor *descriptor, struct km_reader in,
                                 unsigned depth, unsigned *n_fields, struct km_error *error)
{
    bool is_present[DECLARED_FIELDS_MAX] = {false};

    assert(descriptor->n_fields <= DECLARED_FIELDS_MAX);
    if (depth > KM_MESSAGE_DEPTH_MAX)
        return km_fail(error, KM_ERR_PROTO, "the message exceeds the limit of %d levels of nesting",
                       KM_MESSAGE_DEPTH_MAX);

    while (in.len > 0) {
        uint64_t tag;
        uint64_t number = 0;
        struct km_reader bytes = {0};

        if (!read_varint(&in, &tag) || tag > UINT32_MAX || tag >> 3 == 0)
            return malformed(error);

        unsigned field_id = (unsigned)tag >> 3;
        unsigned wire_type = tag & 7;
        const ProtobufCFieldDescriptor *field =
            protobuf_c_message_descriptor_get_field(descriptor, field_id);
        if (!field)
            return unknown("field", field_id, descriptor->name, error);
        if (!read_value(&in, wire_type, &number, &bytes))
            return malformed(error);

        size_t index = presence_index(descriptor, field);
        if (is_present[index] && field->label != PROTOBUF_C_LABEL_REPEATED)
            return km_fail(error, KM_ERR_PROTO,
                           "the message repeats a field that may occur only once");

        is_present[index] = true;

        KM_TRY(count_field(n_fields, error));
        if (bytes.data)
            KM_TRY(check_bytes(field, bytes, depth, n_fields, error));
        else
            KM_TRY(check_number(field, number, error));
    }

    return KM_OK;
}

enum km_err km_message_check(const ProtobufCMessageDescriptor *descriptor, const uint8_t *data,
                             size_t len, struct km_error *error)
{
    unsigned n_fields = 0;

    return check_message(descriptor, (struct km_reader){.data = data, .len = len}, 1 /* depth */,
                         &n_fields, error);
}

void *km_message_decode(const ProtobufCMessageDescriptor *descriptor, ProtobufCAllocator *allocator,
                        const uint8_t *data, size_t len)
{
    if (km_message_check(descriptor, data, len, NULL) != KM_OK)
        return NULL;
    return protobuf_c_message_unpack(descriptor, allocator, len, data);
}

static bool is_among(const struct km_message_field *fields, size_t n,
                     const ProtobufCMessageDescriptor *type, const ProtobufCFieldDescriptor *field)
{
    for (size_t i = 0; i < n; i++)
        if (fields[i].type == type && fields[i].offset == field->offset)
            return true;
    return false;
}

/* A field as it is encoded. */
struct encoded_field {
    uint64_t tag;
    uint64_t number;
    ProtobufCBinaryData bytes;
};

static bool read_field(struct km_reader *in, struct encoded_field *ret)
{
    struct km_reader bytes = {0};

    *ret = (struct encoded_field){0};
    if (!read_varint(in, &ret->tag) || !read_value(in, ret->tag & 7, &ret->number, &bytes))
        return false;

    ret->bytes = km_bytes(bytes.data, bytes.len);
    return true;
}

bool km_message_is_like(const ProtobufCMessageDescriptor *descriptor, ProtobufCBinaryData a,
                        ProtobufCBinaryData b, const struct km_message_field *variable, size_t n)
{
    struct km_reader in_a = {.data = a.data, .len = a.len};
    struct km_reader in_b = {.data = b.data, .len = b.len};

    while (in_a.len > 0 || in_b.len > 0) {
        struct encoded_field x;
        struct encoded_field y;

        if (!read_field(&in_a, &x) || !read_field(&in_b, &y) || x.tag != y.tag ||
            x.bytes.len != y.bytes.len)
            return false;

        const bool has_bytes = x.bytes.data && y.bytes.data;
        if (x.number == y.number && (!has_bytes || km_bytes_equal(x.bytes, y.bytes)))
            continue;

        const ProtobufCFieldDescriptor *field =
            protobuf_c_message_descriptor_get_field(descriptor, (unsigned)(x.tag >> 3));
        if (field->type == PROTOBUF_C_TYPE_MESSAGE
                ? !km_message_is_like(field->descriptor, x.bytes, y.bytes, variable, n)
                : !is_among(variable, n, descriptor, field))
            return false;
    }

    return true;
}

enum km_err km_message_pack(const ProtobufCMessage *message, ProtobufCBinaryData *ret)
{
    uint8_t *data = malloc(protobuf_c_message_get_packed_size(message) + 1);
    if (!data)
        return KM_ERR_NOMEM;

    ret->len = protobuf_c_message_pack(message, data);
    ret->data = data;
    return KM_OK;
}

void *km_message_dup(const ProtobufCMessage *message)
{
    ProtobufCBinaryData packed;

    if (km_message_pack(message, &packed) != KM_OK)
        return NULL;

    void *copy = protobuf_c_message_unpack(message->descriptor, NULL, packed.len, packed.data);
    free(packed.data);
    return copy;
}

void km_message_select(ProtobufCMessage *message, ProtobufCMessage *member)
{
    unsigned n_matches = 0;

    for (unsigned i = 0; i < message->descriptor->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[i];

        if (field->descriptor == member->descriptor &&
            (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF)) {
            memcpy((char *)message + field->quantifier_offset, &field->id, sizeof(field->id));
            memcpy((char *)message + field->offset, &member, sizeof(void *));
            n_matches++;
        }
    }

    assert(n_matches == 1);
}

Kmw__Request km_request_of(ProtobufCMessage *op)
{
    Kmw__Request request = KMW__REQUEST__INIT;

    km_message_select(&request.base, op);
    return request;
}

const char *km_request_reference(uint64_t id, const char *rule, char ret[KM_REFERENCE_SIZE])
{
    snprintf(ret, KM_REFERENCE_SIZE, "(request %016" PRIx64 "%s%.80s)", id,
             rule[0] != '\0' ? ", rule " : "", rule);
    return ret;
}
