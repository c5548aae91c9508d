/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and writes KMIP's TTLV encoding. Only ttlv_decode sees unchecked bytes. It checks a whole
 * message at once, so the other readers cannot fail. No state; any thread.
 */
#include "agent/kmip/ttlv.h"

#include "common/util/secret.h"

#include <assert.h>

#define FIRST_TAG 0x420000

/* The fields of an item's header, in bytes. The tag comes first. */
enum { TAG_WIDTH = 3, TYPE_OFFSET = 3, LENGTH_OFFSET = 4, LENGTH_WIDTH = 4 };

/* The length of a value, for the types in which it is fixed. */
static const uint8_t widths[TTLV_INTERVAL + 1] = {
    [TTLV_INTEGER] = 4, [TTLV_LONG_INTEGER] = 8, [TTLV_ENUMERATION] = 4,
    [TTLV_BOOLEAN] = 8, [TTLV_DATE] = 8,         [TTLV_INTERVAL] = 4,
};

static const uint8_t types[] = {
#define KMIP_TAG(name, number, type) [TAG_##name - FIRST_TAG] = TTLV_##type,
#include "agent/kmip/tags.def"
#undef KMIP_TAG
};

static enum ttlv_type type_of(uint32_t tag)
{
    if (tag < FIRST_TAG || tag - FIRST_TAG >= sizeof(types))
        return TTLV_ANY;
    return types[tag - FIRST_TAG];
}

static uint64_t padded(uint64_t len)
{
    return (len + 7) / 8 * 8;
}

/* --- reading --- */

static uint64_t load_big_endian(const uint8_t *data, size_t width)
{
    uint64_t value = 0;

    for (size_t i = 0; i < width; i++)
        value = value << 8 | data[i];
    return value;
}

static struct ttlv item_at(const uint8_t *header)
{
    return (struct ttlv){
        .tag = (uint32_t)load_big_endian(header, TAG_WIDTH),
        .type = header[TYPE_OFFSET],
        .value = km_bytes(header + TTLV_HEADER_LEN,
                          load_big_endian(header + LENGTH_OFFSET, LENGTH_WIDTH)),
    };
}

uint64_t ttlv_total_len(const uint8_t header[TTLV_HEADER_LEN])
{
    return TTLV_HEADER_LEN + padded(item_at(header).value.len);
}

static const char *find_defect(struct ttlv item)
{
    if (item.tag < FIRST_TAG)
        return "has an invalid tag";
    if (item.type < TTLV_STRUCTURE || item.type > TTLV_INTERVAL)
        return "has an unknown type";
    if (type_of(item.tag) != TTLV_ANY && item.type != type_of(item.tag))
        return "has the wrong type";
    if (widths[item.type] != 0 && item.value.len != widths[item.type])
        return "has the wrong length for its type";
    return NULL;
}

enum km_err ttlv_decode(ProtobufCBinaryData data, struct ttlv *ret, struct km_error *error)
{
    size_t ends[TTLV_DEPTH_MAX + 1] = {data.len}; /* of the data and of the open structures */
    size_t depth = 0;

    if (data.len < TTLV_HEADER_LEN || ttlv_total_len(data.data) != data.len)
        return km_fail(error, KM_ERR_PROTO, "the data is not one TTLV item");

    for (size_t at = 0; at < data.len;) {
        while (at == ends[depth])
            depth--;

        /* `at` and data.len are multiples of eight, so a whole header is there to read. */
        struct ttlv item = item_at(data.data + at);
        const char *defect = find_defect(item);

        if (ttlv_total_len(data.data + at) > ends[depth] - at)
            defect = "is longer than its structure";
        if (item.type == TTLV_STRUCTURE && depth == TTLV_DEPTH_MAX)
            defect = "is nested too deeply";
        if (defect)
            return km_fail(error, KM_ERR_PROTO, "the item at byte %zu %s", at, defect);

        at += TTLV_HEADER_LEN;
        if (item.type == TTLV_STRUCTURE)
            ends[++depth] = at + item.value.len;
        else
            at += padded(item.value.len);
    }

    *ret = item_at(data.data);
    return KM_OK;
}

bool ttlv_next(struct ttlv parent, uint32_t tag, struct ttlv *member)
{
    size_t at = 0;

    if (member->tag)
        at = (size_t)(member->value.data - parent.value.data) + padded(member->value.len);

    while (parent.type == TTLV_STRUCTURE && at < parent.value.len) {
        *member = item_at(parent.value.data + at);
        if (tag == TAG_ANY || member->tag == tag)
            return true;
        at += ttlv_total_len(parent.value.data + at);
    }

    *member = (struct ttlv){0};
    return false;
}

struct ttlv ttlv_find(struct ttlv parent, uint32_t tag)
{
    struct ttlv member = {0};

    (void)ttlv_next(parent, tag, &member);
    return member;
}

uint32_t ttlv_find_repeated(struct ttlv parent, uint32_t repeatable)
{
    bool is_seen[sizeof(types)] = {0};

    for (struct ttlv member = {0}; ttlv_next(parent, TAG_ANY, &member);) {
        if (member.tag == repeatable || member.tag - FIRST_TAG >= sizeof(types))
            continue;
        if (is_seen[member.tag - FIRST_TAG])
            return member.tag;
        is_seen[member.tag - FIRST_TAG] = true;
    }

    return 0;
}

int64_t ttlv_number(struct ttlv item, int64_t absent)
{
    if (!item.tag || widths[item.type] == 0)
        return absent;

    uint64_t value = load_big_endian(item.value.data, item.value.len);
    return item.type == TTLV_INTEGER ? (int32_t)value : (int64_t)value;
}

int64_t ttlv_find_number(struct ttlv parent, uint32_t tag, int64_t absent)
{
    return ttlv_number(ttlv_find(parent, tag), absent);
}

/* --- writing --- */

static void store_big_endian(uint8_t *data, size_t width, uint64_t value)
{
    for (size_t i = width; i-- > 0; value >>= 8)
        data[i] = (uint8_t)value;
}

void ttlv_put_item(struct ttlv_writer *out, uint32_t tag, struct ttlv item)
{
    size_t len = TTLV_HEADER_LEN + padded(item.value.len);

    if (!item.tag)
        return;

    assert(item.type != TTLV_ANY);
    out->is_full |= len > out->size - out->len;
    if (out->is_full)
        return;

    uint8_t *header = memset(out->data + out->len, 0, len);

    store_big_endian(header, TAG_WIDTH, tag);
    header[TYPE_OFFSET] = (uint8_t)item.type;
    store_big_endian(header + LENGTH_OFFSET, LENGTH_WIDTH, item.value.len);
    if (item.value.len > 0)
        memcpy(header + TTLV_HEADER_LEN, item.value.data, item.value.len);
    out->len += len;
}

void ttlv_put_bytes(struct ttlv_writer *out, uint32_t tag, ProtobufCBinaryData value)
{
    ttlv_put_item(out, tag, (struct ttlv){tag, type_of(tag), value});
}

struct ttlv ttlv_of_number(enum ttlv_type type, int64_t value, uint8_t buffer[8])
{
    assert(widths[type] != 0);
    store_big_endian(buffer, 8, (uint64_t)value);
    return (struct ttlv){TAG_ATTRIBUTE_VALUE, type,
                         km_bytes(buffer + 8 - widths[type], widths[type])};
}

void ttlv_put_number(struct ttlv_writer *out, uint32_t tag, int64_t value)
{
    uint8_t buffer[8];

    ttlv_put_item(out, tag, ttlv_of_number(type_of(tag), value, buffer));
}

size_t ttlv_begin(struct ttlv_writer *out, uint32_t tag)
{
    size_t start = out->len;

    ttlv_put_item(out, tag, (struct ttlv){.tag = tag, .type = TTLV_STRUCTURE});
    return start;
}

struct ttlv ttlv_end(struct ttlv_writer *out, size_t start)
{
    if (out->is_full)
        return (struct ttlv){0};

    store_big_endian(out->data + start + LENGTH_OFFSET, LENGTH_WIDTH,
                     out->len - start - TTLV_HEADER_LEN);
    return item_at(out->data + start);
}

void ttlv_truncate(struct ttlv_writer *out, size_t start)
{
    assert(start <= out->len);
    km_wipe(out->data + start, out->len - start);
    out->len = start;
    out->is_full = false;
}
