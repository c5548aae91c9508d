/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes and verifies the lines of an audit log. A record's hash covers the hash of the previous
 * record, so changing, removing or inserting a record changes all later hashes. Lines come from
 * disks and from other servers, and are not trusted. No state; any thread.
 */
#include "config.h"

#include "common/audit/line.h"

#include "common/util/hex.h"
#include "common/util/sha256.h"
#include "common/util/try.h"

#include <assert.h>
#include <inttypes.h>
#include <string.h>

#define HASH_HEX_LEN (2 * KM_AUDIT_HASH_LEN)
#define TRAILER_LEN (sizeof(",\"hash\":\"\"}\n") - 1 + HASH_HEX_LEN)
#define PREV_LEN (sizeof("\"prev\":\"\",") - 1 + HASH_HEX_LEN)
#define DIGITS_MAX 18 /* so that no arithmetic with a number overflows */

struct cursor {
    const char *at;
    const char *end;
};

static inline bool take_bytes(struct cursor *cursor, const char *bytes, size_t len)
{
    if ((size_t)(cursor->end - cursor->at) < len || memcmp(cursor->at, bytes, len) != 0)
        return false;

    cursor->at += len;
    return true;
}

static inline bool take_text(struct cursor *cursor, const char *text)
{
    return take_bytes(cursor, text, strlen(text));
}

/* Accepts only the form that printf gives, so that a shortened line expands to the same bytes. */
static bool take_number(struct cursor *cursor, uint64_t *ret)
{
    const char *start = cursor->at;
    const char *at = start;
    uint64_t value = 0;

    /* Local variables can stay in registers, because no character can alias them. */
    while (at < cursor->end && *at >= '0' && *at <= '9')
        value = value * 10 + (uint64_t)(*at++ - '0');
    cursor->at = at;
    *ret = value;

    size_t digits = (size_t)(at - start);
    return digits == 1 || (digits > 1 && digits <= DIGITS_MAX && *start != '0');
}

static bool take_hash(struct cursor *cursor, uint8_t ret[KM_AUDIT_HASH_LEN])
{
    char hex[HASH_HEX_LEN + 1];

    return cursor->end - cursor->at >= HASH_HEX_LEN &&
           km_hex_decode(cursor->at, ret, KM_AUDIT_HASH_LEN) &&
           take_bytes(cursor, km_hex_encode(ret, KM_AUDIT_HASH_LEN, hex, sizeof(hex)),
                      HASH_HEX_LEN);
}

static bool take_sequence(struct cursor *cursor, uint64_t *ret)
{
    return take_text(cursor, "{\"seq\":") && take_number(cursor, ret) && *ret != 0 &&
           take_text(cursor, ",");
}

static bool take_stamp(struct cursor *cursor, struct km_audit_link *link)
{
    return take_text(cursor, "\"server\":") && take_number(cursor, &link->server) &&
           take_text(cursor, ",\"time_ms\":") && take_number(cursor, &link->time_ms);
}

/* Returns the members between `prev` and `hash` of a line that has both. */
static struct cursor body_of(const char *line, size_t len)
{
    return (struct cursor){(const char *)memchr(line, ',', len) + 1 + PREV_LEN,
                           line + len - TRAILER_LEN};
}

char *km_audit_put_number(char *to, uint64_t value)
{
    char digits[KM_AUDIT_NUMBER_MAX];
    size_t at = sizeof(digits);

    do
        digits[--at] = (char)('0' + value % 10);
    while ((value /= 10) != 0);
    return mempcpy(to, digits + at, sizeof(digits) - at);
}

static char *put_hash(char *to, const uint8_t hash[KM_AUDIT_HASH_LEN])
{
    return km_hex_encode(hash, KM_AUDIT_HASH_LEN, to, HASH_HEX_LEN + 1) + HASH_HEX_LEN;
}

size_t km_audit_line_make(struct km_audit_chain *chain, const char *body, size_t body_len,
                          char *line)
{
    assert(body_len <= KM_AUDIT_BODY_MAX);

    char *end = km_audit_put_number(stpcpy(line, "{\"seq\":"), ++chain->sequence);
    end = stpcpy(put_hash(stpcpy(end, ",\"prev\":\""), chain->hash), "\",");
    end = mempcpy(end, body, body_len);

    km_sha256(line, (size_t)(end - line), chain->hash);
    end = stpcpy(put_hash(stpcpy(end, ",\"hash\":\""), chain->hash), "\"}\n");
    return (size_t)(end - line);
}

enum km_err km_audit_line_parse(const char *line, size_t len, struct km_audit_link *ret,
                                struct km_error *error)
{
    struct km_audit_link link;
    uint8_t hash[KM_AUDIT_HASH_LEN];

    if (len < TRAILER_LEN || line[len - 1] != '\n')
        return km_fail(error, KM_ERR_CORRUPT, "the record is incomplete");

    struct cursor front = {line, line + len - TRAILER_LEN};
    struct cursor back = {front.end, line + len};
    bool is_record = take_sequence(&front, &link.self.sequence) &&
                     take_text(&front, "\"prev\":\"") && take_hash(&front, link.previous.hash) &&
                     take_text(&front, "\",") && front.end - front.at <= KM_AUDIT_BODY_MAX &&
                     take_stamp(&front, &link) && take_text(&back, ",\"hash\":\"") &&
                     take_hash(&back, link.self.hash) && take_text(&back, "\"}\n") &&
                     !memchr(line, '\n', len - 1);
    if (!is_record)
        return km_fail(error, KM_ERR_CORRUPT, "the record is malformed");

    km_sha256(line, len - TRAILER_LEN, hash);
    if (memcmp(hash, link.self.hash, sizeof(hash)) != 0)
        return km_fail(error, KM_ERR_CORRUPT, "the record does not match its hash");

    link.previous.sequence = link.self.sequence - 1;
    *ret = link;
    return KM_OK;
}

enum km_err km_audit_line_check(const char *line, size_t len, struct km_audit_chain *chain,
                                struct km_error *error)
{
    struct km_audit_link link;

    KM_TRY(km_audit_line_parse(line, len, &link, error));

    if (link.previous.sequence != chain->sequence)
        return km_fail(error, KM_ERR_CORRUPT, "record %" PRIu64 " follows record %" PRIu64,
                       link.self.sequence, chain->sequence);
    if (!km_audit_chain_equal(&link.previous, chain))
        return km_fail(error, KM_ERR_CORRUPT, "`prev` is not the hash of the previous record");

    *chain = link.self;
    return KM_OK;
}

uint64_t km_audit_line_sequence(const char *line, size_t len)
{
    struct cursor cursor = {line, line + len};
    uint64_t sequence;

    return take_sequence(&cursor, &sequence) ? sequence : 0;
}

bool km_audit_line_follows(const char *line, size_t len, const char *before, size_t before_len)
{
    uint64_t sequence;

    if (len < TRAILER_LEN || before_len < TRAILER_LEN)
        return false;

    struct cursor front = {line, line + len - TRAILER_LEN};
    struct cursor back = {front.end, line + len};
    const char *hash = before + before_len - strlen("\"}\n") - HASH_HEX_LEN;

    return take_sequence(&front, &sequence) &&
           sequence == km_audit_line_sequence(before, before_len) + 1 &&
           take_text(&front, "\"prev\":\"") && take_bytes(&front, hash, HASH_HEX_LEN) &&
           take_text(&front, "\",") && take_text(&back, ",\"hash\":\"") && line[len - 1] == '\n';
}

size_t km_audit_line_shorten(char *line, size_t len)
{
    char *prev = (char *)memchr(line, ',', len) + 1;
    size_t body_len = (size_t)(line + len - TRAILER_LEN - (prev + PREV_LEN));

    memmove(prev, prev + PREV_LEN, body_len);
    memcpy(prev + body_len, "}\n", 2);
    return (size_t)(prev - line) + body_len + 2;
}

size_t km_audit_line_expand(const char *line, size_t len, struct km_audit_chain *chain, char *ret)
{
    uint64_t sequence;

    if (len < 2 || memcmp(line + len - 2, "}\n", 2) != 0)
        return 0;

    struct cursor cursor = {line, line + len - 2};
    if (!take_sequence(&cursor, &sequence) || sequence != chain->sequence + 1)
        return 0;

    const char *body = cursor.at;
    size_t body_len = (size_t)(cursor.end - body);
    if (!take_text(&cursor, "\"server\":") || body_len > KM_AUDIT_BODY_MAX)
        return 0;

    return km_audit_line_make(chain, body, body_len, ret);
}

bool km_audit_line_read_stamp(const char *line, size_t len, struct km_audit_link *link)
{
    struct cursor body = body_of(line, len);

    return take_stamp(&body, link);
}

static void skip_text_member(struct cursor *cursor, const char *start)
{
    if (!take_text(cursor, start))
        return;

    const char *quote = memchr(cursor->at, '"', (size_t)(cursor->end - cursor->at));
    cursor->at = quote ? quote + 1 : cursor->end;
}

size_t km_audit_line_content(const char *line, size_t len, char *ret)
{
    struct cursor body = body_of(line, len);

    take_stamp(&body, &(struct km_audit_link){0});

    const char *start = body.at;
    skip_text_member(&body, ",\"op\":\"");
    skip_text_member(&body, ",\"actions\":\"");

    bool has_request = take_text(&body, ",\"request\":\"");
    char *end = mempcpy(ret, start, (size_t)(body.at - start));

    if (has_request && body.end - body.at > KM_AUDIT_REQUEST_LEN &&
        body.at[KM_AUDIT_REQUEST_LEN] == '"' && !memchr(body.at, '"', KM_AUDIT_REQUEST_LEN) &&
        !memchr(body.at, '\\', KM_AUDIT_REQUEST_LEN))
        body.at += KM_AUDIT_REQUEST_LEN;

    end = mempcpy(end, body.at, (size_t)(body.end - body.at));
    return (size_t)(end - ret);
}

/* Quotation marks in text are escaped, so the first match is the record's own member. */
bool km_audit_line_has_op(const char *line, size_t len, const char *op)
{
    static const char name[] = ",\"op\":\"";
    struct cursor cursor = {memmem(line, len, name, strlen(name)), line + len};

    return cursor.at && take_text(&cursor, name) && take_text(&cursor, op) &&
           take_text(&cursor, "\"");
}

bool km_audit_chain_equal(const struct km_audit_chain *a, const struct km_audit_chain *b)
{
    return a->sequence == b->sequence && memcmp(a->hash, b->hash, sizeof(a->hash)) == 0;
}
