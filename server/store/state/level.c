/* SPDX-License-Identifier: Apache-2.0
 *
 * Computes the feature level of a message from the numbers of the fields and enum values that it
 * uses. Only protobuf-c's descriptors are consulted, so no field can be overlooked. Any thread.
 */
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/store/state/state.h"

#include <assert.h>
#include <sys/param.h>

#define NUMBERS_PER_LEVEL 100
#define LEVEL_UNKNOWN UINT32_MAX

uint32_t km_number_level(uint32_t number)
{
    return MAX(number / NUMBERS_PER_LEVEL, KM_FEATURE_LEVEL_MIN);
}

/* True if the value of a singular field is not the default, which packing omits. */
static bool is_set(const ProtobufCFieldDescriptor *field, const void *value)
{
    switch (field->type) {
    case PROTOBUF_C_TYPE_MESSAGE:
        return *(ProtobufCMessage *const *)value != NULL;
    case PROTOBUF_C_TYPE_STRING:
        return *(char *const *)value != NULL && **(char *const *)value != '\0';
    case PROTOBUF_C_TYPE_BYTES:
        return ((const ProtobufCBinaryData *)value)->len > 0;
    case PROTOBUF_C_TYPE_INT64:
    case PROTOBUF_C_TYPE_SINT64:
    case PROTOBUF_C_TYPE_SFIXED64:
    case PROTOBUF_C_TYPE_UINT64:
    case PROTOBUF_C_TYPE_FIXED64:
    case PROTOBUF_C_TYPE_DOUBLE:
        return *(const uint64_t *)value != 0;
    default:
        return *(const uint32_t *)value != 0;
    }
}

/* Returns the number of values that packing writes for `field`, and their address in `*ret`. */
static size_t get_values(const ProtobufCMessage *message, const ProtobufCFieldDescriptor *field,
                         const void **ret)
{
    const void *member = (const char *)message + field->offset;
    const void *quantifier = (const char *)message + field->quantifier_offset;

    if (field->label == PROTOBUF_C_LABEL_REPEATED) {
        *ret = *(void *const *)member;
        return *(const size_t *)quantifier;
    }

    *ret = member;
    if (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) {
        if (*(const uint32_t *)quantifier != field->id)
            return 0;
        if (field->type != PROTOBUF_C_TYPE_MESSAGE)
            return 1; /* even if it is the default */
    }

    return is_set(field, member);
}

static uint32_t enum_level(const ProtobufCEnumDescriptor *descriptor, int value)
{
    if (!protobuf_c_enum_descriptor_get_value(descriptor, value))
        return LEVEL_UNKNOWN;
    return km_number_level((uint32_t)value);
}

static uint32_t field_level(const ProtobufCMessage *message, const ProtobufCFieldDescriptor *field)
{
    const void *values = NULL;
    size_t n = get_values(message, field, &values);
    uint32_t level = n > 0 ? km_number_level(field->id) : KM_FEATURE_LEVEL_MIN;

    for (size_t i = 0; i < n; i++) {
        uint32_t inner = KM_FEATURE_LEVEL_MIN;

        if (field->type == PROTOBUF_C_TYPE_MESSAGE)
            inner = km_message_level(((ProtobufCMessage *const *)values)[i]);
        else if (field->type == PROTOBUF_C_TYPE_ENUM)
            inner = enum_level(field->descriptor, ((const int *)values)[i]);
        level = MAX(level, inner);
    }

    return level;
}

/* Metadata that cannot be unpacked has no level of its own; its reader refuses it. */
static uint32_t metadata_level(const Kml__Object *object)
{
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata =
        kml__metadata__unpack(&km_xallocator, object->metadata.len, object->metadata.data);

    return metadata ? km_message_level(&metadata->base) : KM_FEATURE_LEVEL_MIN;
}

uint32_t km_message_level(const ProtobufCMessage *message)
{
    const ProtobufCMessageDescriptor *descriptor = message->descriptor;
    uint32_t level = KM_FEATURE_LEVEL_MIN;

    if (message->n_unknown_fields > 0)
        return LEVEL_UNKNOWN;
    if (descriptor == &kml__object__descriptor)
        level = metadata_level((const Kml__Object *)message);

    for (unsigned i = 0; i < descriptor->n_fields; i++) {
        uint32_t needed = field_level(message, &descriptor->fields[i]);

        level = MAX(level, needed);
    }

    return level;
}

bool km_has_unknown_fields(const ProtobufCMessage *message)
{
    return km_message_level(message) > KM_FEATURE_LEVEL;
}

void km_state_assert_level(const struct km_state *state, const ProtobufCMessage *value)
{
    /* Without a command, the value comes from a snapshot or a preview, and so is input. */
    assert(!state->command || km_message_level(value) <= state->feature_level);
}
