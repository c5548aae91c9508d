/* SPDX-License-Identifier: Apache-2.0
 *
 * Strict, bounded decoding of protobuf messages from an untrusted sender. Any thread.
 */
#ifndef KM_COMMON_WIRE_MESSAGE_H
#define KM_COMMON_WIRE_MESSAGE_H

#include <protobuf-c/protobuf-c.h>
#include <stddef.h>
#include <stdint.h>

#define KM_MESSAGE_DEPTH_MAX 8      /* levels of messages, including the outermost */
#define KM_MESSAGE_FIELDS_MAX 16384 /* fields and array elements, at all levels together */

/* The reason for a field that the descriptor lacks; the sender may be a newer release. Compare by
 * address. */
extern const char km_message_unknown_field[];

/* Checks the `len` bytes at `data` against `descriptor` without allocating. Returns NULL if they
 * are acceptable, otherwise a static reason: malformed encoding, an unknown field or enum value, a
 * second occurrence of a singular field or oneof, a NUL in a string, or one of the limits above.
 * Unpacking an accepted message takes `len` bytes plus a constant for each field. A message inside
 * a `bytes` field is not examined and needs its own check. */
const char *km_message_check(const ProtobufCMessageDescriptor *descriptor, const uint8_t *data,
                             size_t len);

/* km_message_check, then protobuf_c_message_unpack with `allocator` (NULL: malloc). The caller owns
 * the message. Returns NULL if the check fails or memory runs out. */
void *km_message_decode(const ProtobufCMessageDescriptor *descriptor, ProtobufCAllocator *allocator,
                        const uint8_t *data, size_t len);

#endif
