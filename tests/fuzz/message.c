/* SPDX-License-Identifier: Apache-2.0
 *
 * Conversions between message trees, the protobuf wire format and text.
 */
#include "tests/fuzz/message.h"

#include "common/pkcs11/attr.h"
#include "server/backend/process/hsm.pb-c.h"
#include "server/store/log.pb-c.h"

#include <ctype.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define SCRATCH_LEN (32u * 1024 * 1024)
#define DEPTH_MAX 16
#define VARINT_LEN_MAX 10

const struct constant constants[] = {
#include "tests/fuzz/constants.inc"
    {"CKA_KEYMOOT_KMIP", CKA_KEYMOOT_KMIP},
    {"CKA_KEYMOOT_REVOCATION", CKA_KEYMOOT_REVOCATION},
    {"CKA_KEYMOOT_ACTIVATION", CKA_KEYMOOT_ACTIVATION},
    {"CKA_KEYMOOT_DEACTIVATION", CKA_KEYMOOT_DEACTIVATION},
};
const size_t n_constants = ARRAY_LEN(constants);

/* Bytes fields that contain a packed message. */
static const struct {
    const char *message;
    const char *field;
    const ProtobufCMessageDescriptor *type;
} packed_fields[] = {
    {"kmf.Step", "request", &kmw__request__descriptor},
    {"kmf.ParentStep", "request", &kmh__request__descriptor},
    {"kmf.Log", "commands", &kml__command__descriptor},
    {"kmw.Batch", "messages", &kmw__request__descriptor},
    {"kmw.Key", "sealed", &kml__object__descriptor},
    {"kmw.HsmCheck", "object", &kml__object__descriptor},
    {"kml.Object", "metadata", &kml__metadata__descriptor},
};

static uint64_t scratch[SCRATCH_LEN / sizeof(uint64_t)];
static size_t scratch_used;

void *scratch_alloc(size_t len)
{
    void *start = scratch + scratch_used;

    scratch_used += len / sizeof(uint64_t) + 1;
    assert(scratch_used <= ARRAY_LEN(scratch));
    return memset(start, 0, len);
}

ProtobufCBinaryData scratch_copy(const void *data, size_t len)
{
    ProtobufCBinaryData copy = {len, scratch_alloc(len)};

    if (len > 0)
        memcpy(copy.data, data, len);
    return copy;
}

void scratch_reset(void)
{
    scratch_used = 0;
}

const char *message_choice(const struct node *message)
{
    const char *name = "";

    /* If there are several, protobuf keeps the last. */
    for (const struct node *child = message->children; child; child = child->next)
        if (child->field && (child->field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF))
            name = child->field->name;
    return name;
}

bool message_is_attribute(const struct node *message)
{
    return message->type == &kmw__attr__descriptor || message->type == &kml__attr__descriptor;
}

ProtobufCBinaryData attribute_encode(uint64_t type, uint64_t value)
{
    uint8_t bytes[8];

    km_attr_put_u64(bytes, value);
    return scratch_copy(bytes, km_attr_kind(type) == KM_ATTR_BOOL ? 1 : sizeof(bytes));
}

/* The type of message that `child` should contain, or NULL. */
static const ProtobufCMessageDescriptor *content_type(const struct node *message,
                                                      const struct node *child)
{
    if (!child->field || child->is_varint)
        return NULL;
    if (child->field->type == PROTOBUF_C_TYPE_MESSAGE)
        return child->field->descriptor;
    if (message_is_attribute(message))
        return km_attr_kind(message->children->value) == KM_ATTR_TEMPLATE
                   ? &kmw__template__descriptor
                   : NULL;

    for (size_t i = 0; i < ARRAY_LEN(packed_fields); i++)
        if (!strcmp(packed_fields[i].field, child->field->name) &&
            !strcmp(packed_fields[i].message, message->type->name))
            return packed_fields[i].type;

    return NULL;
}

struct node *message_add(struct node *message, uint32_t tag)
{
    struct node *child = scratch_alloc(sizeof(*child));
    struct node **end = &message->children;

    child->tag = tag;
    child->field = protobuf_c_message_descriptor_get_field(message->type, tag);
    child->is_varint = child->field && child->field->type < PROTOBUF_C_TYPE_STRING;

    while (*end)
        end = &(*end)->next;
    *end = child;
    return child;
}

/* --- wire format --- */

static bool read_varint(ProtobufCBinaryData *in, uint64_t *ret)
{
    *ret = 0;
    for (unsigned shift = 0; shift < 64 && in->len > 0; shift += 7) {
        uint8_t byte = *in->data++;

        in->len--;
        *ret |= (uint64_t)(byte & 0x7f) << shift;
        if (byte < 0x80)
            return true;
    }

    return false;
}

static struct node *read_field(struct node *message, ProtobufCBinaryData *in)
{
    uint64_t key;
    uint64_t value;

    if (!read_varint(in, &key) || !read_varint(in, &value) || key > UINT32_MAX)
        return NULL;

    struct node *child = message_add(message, key >> 3);
    child->is_varint = (key & 7) == PROTOBUF_C_WIRE_TYPE_VARINT;
    if (child->is_varint) {
        child->value = value;
        return child;
    }

    if ((key & 7) != PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED || value > in->len)
        return NULL;

    child->bytes = (ProtobufCBinaryData){value, in->data};
    in->data += value;
    in->len -= value;
    return child;
}

static void expand(struct node *node, const ProtobufCMessageDescriptor *type, unsigned depth)
{
    if (!type || depth > DEPTH_MAX)
        return;

    node->type = type;
    for (ProtobufCBinaryData in = node->bytes; in.len > 0;) {
        struct node *child = read_field(node, &in);

        if (!child) {
            node->type = NULL;
            node->children = NULL;
            return;
        }

        expand(child, content_type(node, child), depth + 1);
    }
}

void message_expand(const struct node *message, struct node *child)
{
    expand(child, content_type(message, child), 0);
}

struct node *message_decode(const ProtobufCMessageDescriptor *type, const uint8_t *data, size_t len)
{
    struct node *root = scratch_alloc(sizeof(*root));

    root->bytes = (ProtobufCBinaryData){len, (uint8_t *)data};
    expand(root, type, 0);
    return root;
}

static void write_varint(ProtobufCBinaryData *out, uint64_t value)
{
    for (; value >= 0x80; value >>= 7)
        out->data[out->len++] = (uint8_t)value | 0x80;
    out->data[out->len++] = (uint8_t)value;
}

ProtobufCBinaryData message_encode(const struct node *message)
{
    size_t len_max = 0;

    if (!message->type)
        return message->bytes;

    for (struct node *child = message->children; child; child = child->next) {
        child->bytes = message_encode(child);
        len_max += 2 * VARINT_LEN_MAX + child->bytes.len;
    }

    ProtobufCBinaryData out = {0, scratch_alloc(len_max)};
    for (const struct node *child = message->children; child; child = child->next) {
        if (child->is_varint) {
            write_varint(&out, child->tag << 3 | PROTOBUF_C_WIRE_TYPE_VARINT);
            write_varint(&out, child->value);
            continue;
        }

        write_varint(&out, child->tag << 3 | PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED);
        write_varint(&out, child->bytes.len);
        if (child->bytes.len > 0)
            memcpy(out.data + out.len, child->bytes.data, child->bytes.len);
        out.len += child->bytes.len;
    }

    return out;
}

/* --- text --- */

/* Returns the next word, or "" at the end. Spaces and colons separate words. */
static const char *next_word(const char **text)
{
    *text += strspn(*text, " :");

    size_t len = **text == '\'' ? strcspn(*text + 1, "'") + 2 : strcspn(*text, " :");
    char *word = memcpy(scratch_alloc(len + 1), *text, len);

    *text += len;
    return word;
}

static uint64_t parse_number(const ProtobufCFieldDescriptor *field, const char *word)
{
    if (isdigit(word[0]))
        return strtoull(word, NULL, 0);

    if (field && field->type == PROTOBUF_C_TYPE_ENUM) {
        const ProtobufCEnumValue *value =
            protobuf_c_enum_descriptor_get_value_by_name(field->descriptor, word);

        if (value)
            return value->value;
    }

    for (size_t i = 0; i < n_constants; i++)
        if (!strcmp(constants[i].name, word))
            return constants[i].value;

    fuzz_fail("unknown constant %s", word);
}

static ProtobufCBinaryData parse_bytes(const struct node *message, const char *word)
{
    if (word[0] == '$')
        return scratch_copy(word, strlen(word));
    if (word[0] == '\'')
        return scratch_copy(word + 1, strlen(word) - 2);

    if (word[0] == '<') {
        ProtobufCBinaryData bytes = {0, scratch_alloc(strlen(word))};

        while (sscanf(word + 1 + 2 * bytes.len, "%2hhx", &bytes.data[bytes.len]) == 1)
            bytes.len++;
        return bytes;
    }

    uint64_t number = parse_number(NULL, word);
    if (message_is_attribute(message) && km_attr_kind(message->children->value) != KM_ATTR_BYTES)
        return attribute_encode(message->children->value, number);

    ProtobufCBinaryData bytes = {number, scratch_alloc(number)};
    for (size_t i = 0; i < bytes.len; i++)
        bytes.data[i] = (uint8_t)(i + 1);
    return bytes;
}

static struct node *add_by_name(struct node *message, const char *name)
{
    const ProtobufCFieldDescriptor *field =
        protobuf_c_message_descriptor_get_field_by_name(message->type, name);

    if (!field)
        fuzz_fail("%s has no field %s", message->type->name, name);
    return message_add(message, field->id);
}

static void parse_fields(struct node *message, const char **text)
{
    for (const char *name = next_word(text); name[0] && name[0] != '}'; name = next_word(text)) {
        struct node *parent = message;

        if (!strncmp(name, "CKA_", 4)) {
            parent = add_by_name(message, "attrs");
            message_expand(message, parent);
            add_by_name(parent, "type")->value = parse_number(NULL, name);
            name = "value";
        }

        struct node *child = add_by_name(parent, name);
        const char *word = next_word(text);

        if (word[0] == '{') {
            message_expand(parent, child);
            parse_fields(child, text);
        } else if (child->is_varint) {
            child->value = parse_number(child->field, word);
        } else {
            child->bytes = parse_bytes(parent, word);
        }
    }
}

struct node *message_from_text(const ProtobufCMessageDescriptor *type, const char *text)
{
    struct node *root = message_decode(type, NULL, 0);

    parse_fields(root, &text);
    return root;
}

static void print_bytes(ProtobufCBinaryData bytes)
{
    bool is_text = true;

    for (size_t i = 0; i < bytes.len; i++)
        is_text = is_text && isprint(bytes.data[i]);

    fputs(is_text ? ": '" : ": <", stderr);
    for (size_t i = 0; i < bytes.len; i++)
        fprintf(stderr, is_text ? "%c" : "%02x", bytes.data[i]);
    fputs(is_text ? "' " : "> ", stderr);
}

void message_print(const struct node *message)
{
    for (const struct node *child = message->children; child; child = child->next) {
        if (child->field)
            fputs(child->field->name, stderr);
        else
            fprintf(stderr, "unknown_%" PRIu32, child->tag);

        if (child->is_varint) {
            fprintf(stderr, ": %#" PRIx64 " ", child->value);
        } else if (child->type) {
            fputs(" { ", stderr);
            message_print(child);
            fputs("} ", stderr);
        } else {
            print_bytes(child->bytes);
        }
    }
}
