/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for the protobuf wire format. The store uses them where packing or unpacking a whole
 * message would cost too much memory or time. Private to the store.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum { KM_WIRE_VARINT = 0, KM_WIRE_FIXED64 = 1, KM_WIRE_BYTES = 2 };

/* A tag precedes each field. It has the field's number above three bits for the wire type. */
#define KM_WIRE_TAG(field, type) ((field) << 3 | (type))
#define KM_WIRE_FIELD_OF(tag) ((tag) >> 3)
#define KM_WIRE_TYPE_OF(tag) ((tag) & 7)

static const char km_snapshot_magic[6] __attribute__((unused)) = {'K', 'M', 'S', 'N', 'A', 'P'};

/* Field numbers of kml.Snapshot */
enum km_snapshot_field {
    KM_SNAPSHOT_VERSION_FIELD = 1,
    KM_SNAPSHOT_INDEX,
    KM_SNAPSHOT_TIME_MS,
    KM_SNAPSHOT_FEATURE,
    KM_SNAPSHOT_NEXT_SLOT,
    KM_SNAPSHOT_ENTRIES,
    KM_SNAPSHOT_OBJECTS,
    KM_SNAPSHOT_CLIENTS,
    KM_SNAPSHOT_DIGEST,
    KM_SNAPSHOT_CLUSTER,
    KM_SNAPSHOT_BACKUP_OBJECTS,
};

/* Reads a varint at `*at` and advances `*at`. Returns false if it extends past `end` or is
 * longer than 10 bytes. */
static inline bool km_varint_read(const uint8_t **at, const uint8_t *end, uint64_t *ret)
{
    uint64_t value = 0;
    for (unsigned shift = 0; shift < 64 && *at < end; shift += 7) {
        uint8_t byte = *(*at)++;
        value |= (uint64_t)(byte & 0x7f) << shift;
        if (!(byte & 0x80)) {
            *ret = value;
            return true;
        }
    }
    return false;
}

/* Writes a varint and returns its length. */
static inline size_t km_varint_write(uint8_t out[10], uint64_t value)
{
    size_t n = 0;
    for (; value >= 0x80; value >>= 7)
        out[n++] = (uint8_t)(value | 0x80);
    out[n++] = (uint8_t)value;
    return n;
}
