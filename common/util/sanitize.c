/* SPDX-License-Identifier: Apache-2.0
 *
 * The syntax of names and addresses, and the characters that may be displayed. Messages are walked
 * by their descriptors, so a new field is covered without a change here.
 */
#include "common/util/sanitize.h"

#include "common/util/array.h"
#include "common/util/identity.h"

#include <arpa/inet.h>
#include <openssl/asn1.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DIGITS "0123456789"
#define NAME_CHARACTERS "abcdefghijklmnopqrstuvwxyz" DIGITS ".-_"
#define HOST_CHARACTERS "ABCDEFGHIJKLMNOPQRSTUVWXYZ" NAME_CHARACTERS
#define ADDRESS_LEN_MAX 255
#define UTF8_LEN_MAX 4
#define UNICODE_MAX 0x10ffff
#define SURROGATE_FIRST 0xd800
#define SURROGATE_LAST 0xdfff

static const struct {
    unsigned long first;
    unsigned long last;
} unprintable[] = {
    {0x0000, 0x001f}, /* C0 controls */
    {0x007f, 0x009f}, /* DEL, C1 controls */
    {0x061c, 0x061c}, /* Arabic letter mark */
    {0x200e, 0x200f}, /* directional marks */
    {0x2028, 0x202e}, /* line and paragraph separators, directional embeddings and overrides */
    {0x2066, 0x2069}, /* directional isolates */
};

/* --- names and addresses --- */

bool km_is_name(const char *text)
{
    size_t len = strlen(text);

    if (len == 0 || len > KM_NAME_MAX || strspn(text, NAME_CHARACTERS) != len)
        return false;
    return text[0] != '-' && strcmp(text, ".") != 0 && strcmp(text, "..") != 0;
}

bool km_is_in_namespace(ProtobufCBinaryData label, const char *name_space)
{
    size_t len = strlen(name_space);

    return label.len > len && memcmp(label.data, name_space, len) == 0 && label.data[len] == '/';
}

/* The length of the host at the start of `text`, with any brackets; 0 if there is none. */
static size_t host_len(const char *text)
{
    if (text[0] == '-')
        return 0;
    if (text[0] != '[')
        return strspn(text, HOST_CHARACTERS);

    size_t len = 1 + strspn(text + 1, DIGITS "abcdefABCDEF:.");
    if (!memchr(text, ':', len))
        return 0;
    if (text[len] == '%') /* the interface of a link-local address */
        len += 1 + strspn(text + len + 1, HOST_CHARACTERS);
    return text[len] == ']' ? len + 1 : 0;
}

bool km_is_address(const char *text)
{
    size_t len = host_len(text);
    if (len == 0 || text[len] != ':' || strlen(text) > ADDRESS_LEN_MAX)
        return false;

    const char *digits = text + len + 1;
    size_t n_digits = strspn(digits, DIGITS);
    if (n_digits > strlen("65535") || digits[n_digits] != '\0')
        return false;

    unsigned long port = strtoul(digits, NULL, 10);
    return port >= 1 && port <= 65535;
}

bool km_is_wildcard_address(const char *text)
{
    char host[ADDRESS_LEN_MAX + 1];
    struct in_addr v4;
    struct in6_addr v6;

    if (!km_is_address(text))
        return false;

    if (text[0] != '[') {
        snprintf(host, sizeof(host), "%.*s", (int)host_len(text), text);
        return inet_aton(host, &v4) == 1 && v4.s_addr == INADDR_ANY;
    }

    snprintf(host, sizeof(host), "%.*s", (int)strcspn(text + 1, "%]"), text + 1);
    if (inet_pton(AF_INET6, host, &v6) != 1)
        return false;

    return IN6_IS_ADDR_UNSPECIFIED(&v6) || (IN6_IS_ADDR_V4MAPPED(&v6) && v6.s6_addr32[3] == 0);
}

/* --- free text --- */

static bool is_printable_character(unsigned long code)
{
    for (size_t i = 0; i < KM_COUNT(unprintable); i++)
        if (code >= unprintable[i].first && code <= unprintable[i].last)
            return false;
    return true;
}

size_t km_utf8_decode(const void *data, size_t len, unsigned long *ret_code)
{
    int used = UTF8_getc(data, len < UTF8_LEN_MAX ? (int)len : UTF8_LEN_MAX, ret_code);

    if (used <= 0 || *ret_code > UNICODE_MAX ||
        (*ret_code >= SURROGATE_FIRST && *ret_code <= SURROGATE_LAST))
        return 0;
    return (size_t)used;
}

size_t km_printable_len(const void *data, size_t len)
{
    size_t at = 0;

    while (at < len) {
        unsigned long code = 0;
        size_t used = km_utf8_decode((const char *)data + at, len - at, &code);

        if (used == 0 || !is_printable_character(code))
            break;
        at += used;
    }

    return at;
}

bool km_is_printable(const char *text)
{
    return text[km_printable_len(text, strlen(text))] == '\0';
}

void km_sanitize_bytes(void *data, size_t len)
{
    unsigned char *bytes = data;

    for (size_t at = 0; at < len; at++) {
        at += km_printable_len(bytes + at, len - at);
        if (at < len)
            bytes[at] = '?';
    }
}

void km_sanitize_text(char *text)
{
    km_sanitize_bytes(text, strlen(text));
}

/* --- messages --- */

static bool sanitize_string(const char *field, char *text)
{
    const char *suffix = strrchr(field, '_');

    if (!text || text[0] == '\0')
        return true;
    if (strcmp(field, "cluster") == 0 || strcmp(field, "name") == 0 || strcmp(field, "zone") == 0)
        return km_is_name(text);
    if (strcmp(suffix ? suffix + 1 : field, "address") == 0)
        return km_is_address(text);

    km_sanitize_text(text);
    return true;
}

/* Handles element `i` of `values`, an array of the field's C type. */
static bool sanitize_value(const ProtobufCFieldDescriptor *field, void *values, size_t i)
{
    if (field->type == PROTOBUF_C_TYPE_STRING)
        return sanitize_string(field->name, ((char **)values)[i]);

    if (field->type == PROTOBUF_C_TYPE_MESSAGE) {
        ProtobufCMessage *nested = ((ProtobufCMessage **)values)[i];
        return !nested || km_sanitize_message(nested) == KM_OK;
    }

    return true;
}

enum km_err km_sanitize_message(ProtobufCMessage *message)
{
    for (unsigned i = 0; i < message->descriptor->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[i];
        const void *quantifier = (char *)message + field->quantifier_offset;
        void *values = (char *)message + field->offset;
        size_t n = 1;

        if ((field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) &&
            *(const uint32_t *)quantifier != field->id)
            continue;
        if (field->label == PROTOBUF_C_LABEL_REPEATED) {
            n = *(const size_t *)quantifier;
            values = *(void **)values;
        }

        for (size_t j = 0; j < n; j++)
            if (!sanitize_value(field, values, j))
                return KM_ERR_PROTO;
    }

    return KM_OK;
}
