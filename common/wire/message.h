/* SPDX-License-Identifier: Apache-2.0
 *
 * Strict, bounded decoding of protobuf messages from an untrusted sender, and helpers for building
 * messages and their `bytes` fields. Any thread.
 */
#pragma once

#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#define KM_MESSAGE_DEPTH_MAX 8      /* levels of messages, including the outermost */
#define KM_MESSAGE_FIELDS_MAX 16384 /* fields and array elements, at all levels together */

/* Checks the `len` bytes at `data` against `descriptor` without allocating. Unpacking an accepted
 * message takes `len` bytes plus a constant for each field. A message inside a `bytes` field is not
 * examined and needs its own check. `error` may be NULL.
 * Errors: KM_ERR_UNSUPPORTED for an unknown field or enum value, since the sender may be a newer
 * release; KM_ERR_PROTO for a malformed encoding, a second occurrence of a singular field or oneof,
 * a NUL in a string, or one of the limits above. */
enum km_err km_message_check(const ProtobufCMessageDescriptor *descriptor, const uint8_t *data,
                             size_t len, struct km_error *error) KM_CHECKED;

/* km_message_check, then protobuf_c_message_unpack with `allocator` (NULL: malloc). The caller owns
 * the message. Returns NULL if the check fails or memory runs out. */
void *km_message_decode(const ProtobufCMessageDescriptor *descriptor, ProtobufCAllocator *allocator,
                        const uint8_t *data, size_t len);

/* Names a field by its message's type and its offset in the C structure. */
struct km_message_field {
    const ProtobufCMessageDescriptor *type;
    size_t offset;
};

/* True if `a` and `b`, which km_message_check has accepted, have the same fields in the same order
 * and with the same values. Only the `n` fields in `variable` may have another number, or other
 * bytes of the same length. Its time shows where the two differ. */
bool km_message_is_like(const ProtobufCMessageDescriptor *descriptor, ProtobufCBinaryData a,
                        ProtobufCBinaryData b, const struct km_message_field *variable, size_t n);

/* Packs `message`. The caller frees ret->data. Errors: KM_ERR_NOMEM. */
enum km_err km_message_pack(const ProtobufCMessage *message, ProtobufCBinaryData *ret) KM_CHECKED;

/* Returns a deep copy, which the caller frees with the free_unpacked function of its type. NULL:
 * out of memory. Not for secrets: a temporary buffer is freed without being wiped. */
void *km_message_dup(const ProtobufCMessage *message);

/* Sets the oneof of `message` to `member`, which is borrowed and must be initialized. Exactly one
 * field of the oneof must have its type. */
void km_message_select(ProtobufCMessage *message, ProtobufCMessage *member);

/* Returns a request for the operation `op`, which may be filled in later; see km_message_select. */
Kmw__Request km_request_of(ProtobufCMessage *op);

/* A rule that the client acts on: the certificate has ended, so a workload needs a new one. */
#define KM_RULE_NOT_ENROLLED "not-enrolled"

/* Writes "(request ID)" or "(request ID, rule NAME)", which ends a message about a failed request
 * and finds its audit record. `rule` may be empty. Returns `ret`. */
const char *km_request_reference(uint64_t id, const char *rule, char ret[KM_REFERENCE_SIZE]);

/* Returns a field that borrows `len` bytes at `data`. */
static inline ProtobufCBinaryData km_bytes(const void *data, size_t len)
{
    return (ProtobufCBinaryData){.len = len, .data = (uint8_t *)data};
}

/* Returns a field that borrows `text`, without its NUL. */
static inline ProtobufCBinaryData km_text_bytes(const char *text)
{
    return km_bytes(text, strlen(text));
}

/* True if two fields have the same length and contents. Not for secrets: its time varies. */
static inline bool km_bytes_equal(ProtobufCBinaryData a, ProtobufCBinaryData b)
{
    return a.len == b.len && (a.len == 0 || memcmp(a.data, b.data, a.len) == 0);
}
