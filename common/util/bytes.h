/* SPDX-License-Identifier: Apache-2.0
 *
 * A writer and a reader for little-endian integers and byte strings.
 *
 * The writer does not check bounds: run it once with `data` NULL to compute the size, then again
 * with a buffer of that size. The reader never reads past its end and remembers the first error,
 * so callers check `is_bad` once at the end.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

struct km_writer {
    uint8_t *data; /* NULL to only count bytes */
    size_t len;
};

/* Appends `len` bytes. */
static inline void km_put(struct km_writer *w, const void *data, size_t len)
{
    if (w->data && len > 0)
        memcpy(w->data + w->len, data, len);
    w->len += len;
}

/* Appends the low `width` bytes (at most 8) of `value`. */
static inline void km_put_uint(struct km_writer *w, uint64_t value, unsigned width)
{
    uint8_t bytes[8];

    for (unsigned i = 0; i < width; i++)
        bytes[i] = (uint8_t)(value >> (8 * i));
    km_put(w, bytes, width);
}

struct km_reader {
    const uint8_t *data;
    size_t len;
    bool is_bad;
};

/* Consumes `len` bytes and returns a pointer to them, or NULL on error. */
static inline const uint8_t *km_get(struct km_reader *r, size_t len)
{
    const uint8_t *at = r->data;

    if (r->is_bad || len > r->len) {
        r->is_bad = true;
        return NULL;
    }
    r->data += len;
    r->len -= len;
    return at;
}

/* Reads an integer of `width` bytes (at most 8). Returns 0 on error. */
static inline uint64_t km_get_uint(struct km_reader *r, unsigned width)
{
    const uint8_t *bytes = km_get(r, width);
    uint64_t value = 0;

    for (unsigned i = 0; bytes && i < width; i++)
        value |= (uint64_t)bytes[i] << (8 * i);
    return value;
}

/* Like km_get_uint, but a value above `max` is an error. */
static inline uint64_t km_get_bounded(struct km_reader *r, unsigned width, uint64_t max)
{
    uint64_t value = km_get_uint(r, width);

    if (value > max)
        r->is_bad = true;
    return r->is_bad ? 0 : value;
}
