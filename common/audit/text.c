/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts the text of audit records. Format 1 writes each byte as the character with the same
 * number, so a JSON parser reads UTF-8 as if it were Latin-1.
 */
#include "common/audit/text.h"

#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <openssl/asn1.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define UTF8_LEN_MAX 4
#define REPLACEMENT 0xfffd
#define REPLACEMENT_LEN 3
#define MEMBER_NAME_SIZE 96

size_t km_audit_text_next(const char *bytes, size_t len, uint32_t *ret_code)
{
    unsigned long code = 0;
    size_t n = km_utf8_decode(bytes, len, &code);

    *ret_code = n > 0 ? (uint32_t)code : REPLACEMENT;
    return MAX(n, 1);
}

const json_t *km_audit_text_companion(const json_t *object, const char *name, const char *suffix)
{
    char member[MEMBER_NAME_SIZE];
    size_t len = strnlen(name, sizeof(member) / 2);

    memcpy(member, name, len);
    strcpy(member + len, suffix);
    return json_object_get(object, member);
}

/* Writes the bytes that a string of format 1 stands for, and returns their number. */
static size_t take_bytes(const json_t *string, char *ret)
{
    size_t len = json_string_length(string);
    size_t n = 0;

    for (size_t at = 0; at < len; n++) {
        uint32_t code;

        at += km_audit_text_next(json_string_value(string) + at, len - at, &code);
        ret[n] = (char)code;
    }

    return n;
}

static bool convert_string(json_t *object, const char *name, json_t *string)
{
    KM_CLEANUP(km_freep) char *bytes = malloc(json_string_length(string) + 1);
    KM_CLEANUP(km_freep) char *text = malloc(REPLACEMENT_LEN * json_string_length(string) + 1);
    char member[MEMBER_NAME_SIZE];
    size_t text_len = 0;

    if (!bytes || !text)
        return false;

    size_t len = take_bytes(string, bytes);
    for (size_t at = 0; at < len;) {
        uint32_t code;

        at += km_audit_text_next(bytes + at, len - at, &code);
        text_len += (size_t)UTF8_putc((uint8_t *)text + text_len, UTF8_LEN_MAX, code);
    }

    if (json_string_setn(string, text, text_len) != 0)
        return false;
    if (text_len == len) /* nothing was replaced */
        return true;

    snprintf(member, sizeof(member), "%s" KM_AUDIT_BYTES_SUFFIX, name);
    km_hex_encode(bytes, len, text, KM_HEX_SIZE(len));
    return json_object_set_new_nocheck(object, member, json_string(text)) == 0;
}

bool km_audit_text_convert(json_t *value)
{
    /* The copy keeps the iteration apart from the members that are added. */
    json_auto_t *members = json_is_object(value) ? json_copy(value) : NULL;
    bool is_done = members || !json_is_object(value);
    const char *name;
    json_t *member;

    for (size_t i = 0; i < json_array_size(value); i++)
        is_done &= km_audit_text_convert(json_array_get(value, i));

    json_object_foreach(members, name, member)
    {
        is_done &= json_is_string(member) ? convert_string(value, name, member)
                                          : km_audit_text_convert(member);
    }

    return is_done;
}
