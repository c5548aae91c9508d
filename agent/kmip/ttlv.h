/* SPDX-License-Identifier: Apache-2.0
 *
 * KMIP's binary encoding (KMIP 1.4 9.1): each item is a tag, a type, a length and a value that is
 * padded to eight bytes. Nothing here allocates memory. Any thread.
 */
#pragma once

#include "common/util/error.h"
#include "common/wire/message.h"

#define TTLV_HEADER_LEN 8
#define TTLV_DEPTH_MAX 12

enum ttlv_type {
    TTLV_ANY, /* only in tables */
    TTLV_STRUCTURE,
    TTLV_INTEGER,
    TTLV_LONG_INTEGER,
    TTLV_BIG_INTEGER,
    TTLV_ENUMERATION,
    TTLV_BOOLEAN,
    TTLV_TEXT,
    TTLV_BYTES,
    TTLV_DATE, /* seconds since 1970 */
    TTLV_INTERVAL,
};

enum {
    TAG_ANY,
#define KMIP_TAG(name, number, type) TAG_##name = (number),
#include "agent/kmip/tags.def"
#undef KMIP_TAG
};

/* A well-formed item, which borrows its value. An absent item is all zeros, and has no members. */
struct ttlv {
    uint32_t tag;
    enum ttlv_type type;
    ProtobufCBinaryData value; /* without padding */
};

/* Returns the length of the item that begins with `header`, including the header and padding. */
uint64_t ttlv_total_len(const uint8_t header[TTLV_HEADER_LEN]);

/* Checks that `data` is exactly one item, and that all items in it are well-formed. Errors:
 * KM_ERR_PROTO. */
enum km_err ttlv_decode(ProtobufCBinaryData data, struct ttlv *ret,
                        struct km_error *error) KM_CHECKED;

/* Advances `member`, which starts out absent, to the next member of `parent` with `tag`, or with
 * any for TAG_ANY. Returns false, and makes it absent, if there is none. */
bool ttlv_next(struct ttlv parent, uint32_t tag, struct ttlv *member);

/* Returns the first member of `parent` with `tag`, or an absent item. */
struct ttlv ttlv_find(struct ttlv parent, uint32_t tag);

/* Returns a tag that several members of `parent` have, or 0. It leaves out the tags that are higher
 * than those of tags.def, and `repeatable`. */
uint32_t ttlv_find_repeated(struct ttlv parent, uint32_t repeatable);

/* Returns the value of a number, Boolean or date, or `absent` for any other item. */
int64_t ttlv_number(struct ttlv item, int64_t absent);

/* Combines ttlv_find and ttlv_number. */
int64_t ttlv_find_number(struct ttlv parent, uint32_t tag, int64_t absent);

/* Appends items to the caller's buffer. Once one does not fit, it sets `is_full` and ignores the
 * rest, so callers check only at the end. */
struct ttlv_writer {
    uint8_t *data;
    size_t size;
    size_t len;
    bool is_full;
};

/* Appends a copy of `item` under `tag`, unless the item is absent. */
void ttlv_put_item(struct ttlv_writer *out, uint32_t tag, struct ttlv item);

/* Append an item of the type that tags.def gives `tag`. */
void ttlv_put_bytes(struct ttlv_writer *out, uint32_t tag, ProtobufCBinaryData value);
void ttlv_put_number(struct ttlv_writer *out, uint32_t tag, int64_t value);

/* Returns an Attribute Value of a `type` with a fixed length. It borrows `buffer`. */
struct ttlv ttlv_of_number(enum ttlv_type type, int64_t value, uint8_t buffer[8]);

/* Begins a structure, and returns its position for ttlv_end. */
size_t ttlv_begin(struct ttlv_writer *out, uint32_t tag);

/* Makes the structure at `start` contain all items after it, and returns it, or an absent item if
 * the buffer is full. It can be called again after further items. */
struct ttlv ttlv_end(struct ttlv_writer *out, size_t start);

/* Wipes and drops everything from `start` on, and clears `is_full`. */
void ttlv_truncate(struct ttlv_writer *out, size_t start);
