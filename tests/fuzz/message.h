/* SPDX-License-Identifier: Apache-2.0
 *
 * A protobuf message as an editable tree. Unlike protobuf-c's structs, a tree can hold what a
 * hostile client sends: unknown fields, duplicate fields and malformed submessages. Bytes fields
 * that contain a packed message, such as a session object, are expanded too.
 *
 * All results live in a scratch area until scratch_reset(). Not thread-safe.
 */
#pragma once

#include "tests/fuzz/fuzz.h"

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>

/* One occurrence of a field: a varint, a message (`type` is set) or plain bytes. */
struct node {
    struct node *next;
    uint32_t tag;
    const ProtobufCFieldDescriptor *field; /* NULL for the root and for unknown fields */

    bool is_varint;
    uint64_t value;
    ProtobufCBinaryData bytes;
    const ProtobufCMessageDescriptor *type;
    struct node *children;
};

/* The PKCS#11 constants, in the order of the headers. */
struct constant {
    const char *name;
    uint64_t value;
};
extern const struct constant constants[];
extern const size_t n_constants;

/* Returns `len` zeroed bytes of scratch memory. */
void *scratch_alloc(size_t len);
/* Returns a copy of `data` in scratch memory. */
ProtobufCBinaryData scratch_copy(const void *data, size_t len);
/* Releases all scratch memory. */
void scratch_reset(void);

/* Parses `data`, which the tree borrows. Whatever is malformed stays plain bytes. */
struct node *message_decode(const ProtobufCMessageDescriptor *type, const uint8_t *data,
                            size_t len);
/* Returns the contents of a message or bytes node in wire format. */
ProtobufCBinaryData message_encode(const struct node *message);

/* Builds a message from text such as `use { key { id: $id.aes } data: 'abc' }`. A value is a
 * number, a constant, 'text', <hex> or $variable; a number in a bytes field gives that many bytes.
 * In a template, `CKA_NAME: value` is one attribute. Aborts on a syntax error. */
struct node *message_from_text(const ProtobufCMessageDescriptor *type, const char *text);
/* Prints the fields of `message` to stderr. */
void message_print(const struct node *message);

/* Appends an empty field with number `tag` to `message` and returns it. */
struct node *message_add(struct node *message, uint32_t tag);
/* Turns the bytes of `child`, a field of `message`, into a subtree if they are a packed message. */
void message_expand(const struct node *message, struct node *child);
/* Returns the name of the field that is set in the oneof of `message`, or "" if there is none. */
const char *message_choice(const struct node *message);
/* True if `message` is a kmw.Attr or kml.Attr. */
bool message_is_attribute(const struct node *message);
/* Returns `value` in the wire form of attribute `type`: a CK_BBOOL or a CK_ULONG. */
ProtobufCBinaryData attribute_encode(uint64_t type, uint64_t value);
