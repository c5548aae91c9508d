/* SPDX-License-Identifier: Apache-2.0
 *
 * Formats audit events as JSON without allocating memory. Text is bounded and escaped, so a record
 * is one line of JSON in printable ASCII whatever a client sends. No state; any thread.
 */
#include "server/audit/audit_private.h"

#include "common/audit/text.h"
#include "common/pkcs11/attr.h"
#include "common/util/hex.h"
#include "common/util/identity.h"
#include "common/util/sha256.h"

#include <endian.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

/* The limits of a brief record, in bytes. A byte can take six characters, and two more in
 * hexadecimal, so a label of either format takes at most 768. */
#define BRIEF_TEXT_MAX 256
#define BRIEF_LABEL_MAX 96
#define SHORTENED_LEN 64 /* what remains of a longer text, rounded up to a character */

/* A brief record leaves out labels once less room remains, which only a change of many keys with
 * long labels needs. The rest of a record is longest for the ids of 128 keys, and for the
 * attributes of 16 derived keys, which follow at most three labels. */
#define ROOM_FOR_LABELS (24 * 1024)

struct out {
    char *at;
    char *end;
    bool is_unicode;   /* text is written in format 2 */
    bool is_brief;     /* text is limited so that every event fits */
    bool has_format_2; /* a reader needs to know the format */
};

/* These are inline because most lengths are constants, so that no call of memcpy remains. */
static inline void put(struct out *out, const char *text, size_t len)
{
    size_t room = (size_t)(out->end - out->at);

    /* A brief record always fits. A truncated one would still be chained correctly. */
    if (len <= room)
        out->at = (char *)memcpy(out->at, text, len) + len;
    else
        out->at = (char *)memcpy(out->at, text, room) + room;
}

static inline void put_name_of_parts(struct out *out, const char *name, const char *suffix)
{
    if (out->at[-1] != '{')
        put(out, ",", 1);
    put(out, "\"", 1);
    put(out, name, strlen(name));
    put(out, suffix, strlen(suffix));
    put(out, "\":", 2);
}

static inline void put_name(struct out *out, const char *name)
{
    put_name_of_parts(out, name, "");
}

static void put_digits(struct out *out, uint64_t value)
{
    char digits[KM_AUDIT_NUMBER_MAX];

    put(out, digits, (size_t)(km_audit_put_number(digits, value) - digits));
}

static void put_number(struct out *out, const char *name, uint64_t value)
{
    put_name(out, name);
    put_digits(out, value);
}

/* --- text --- */

/* JSON writes a character beyond U+FFFF as a pair of surrogates (RFC 8259, section 7). */
static void put_escape(struct out *out, uint32_t code)
{
    char text[16];

    if (code > 0xffff) {
        put_escape(out, 0xd800 + ((code - 0x10000) >> 10));
        code = 0xdc00 + (code & 0x3ff);
    }

    put(out, text, (size_t)snprintf(text, sizeof(text), "\\u%04" PRIx32, code));
}

/* Returns false if the string does not give the bytes back, because they are not UTF-8. */
static bool put_quoted(struct out *out, const char *value, size_t len)
{
    bool is_exact = true;

    put(out, "\"", 1);
    for (size_t at = 0; at < len;) {
        size_t start = at;

        while (at < len && !km_audit_text_needs_escape((uint8_t)value[at]))
            at++;
        put(out, value + start, at - start);
        if (at == len)
            break;

        uint32_t code = (uint8_t)value[at];
        size_t n = 1;

        if (out->is_unicode && code >= 0x80) {
            n = km_audit_text_next(value + at, len - at, &code);
            is_exact &= n > 1;
            out->has_format_2 = true;
        }

        put_escape(out, code);
        at += n;
    }

    put(out, "\"", 1);
    return is_exact;
}

static void put_suffixed_hex(struct out *out, const char *name, const char *suffix,
                             const void *data, size_t len)
{
    char text[KM_HEX_SIZE(KM_AUDIT_TEXT_MAX)];

    put_name_of_parts(out, name, suffix);
    put(out, "\"", 1);
    put(out, km_hex_encode(data, len, text, sizeof(text)), 2 * len);
    put(out, "\"", 1);
}

static void put_hex(struct out *out, const char *name, const uint8_t *data, size_t len)
{
    put_suffixed_hex(out, name, "", data, len);
}

/* Writes the first characters of a text, and the hash by which a search finds all of it. */
static void put_shortened(struct out *out, const char *name, const char *value, size_t len)
{
    uint8_t hash[KM_SHA256_LEN];
    size_t kept = 0;
    uint32_t code;

    while (kept < SHORTENED_LEN)
        kept += km_audit_text_next(value + kept, len - kept, &code);

    km_sha256(value, len, hash);
    put_quoted(out, value, kept);
    put_suffixed_hex(out, name, KM_AUDIT_HASH_SUFFIX, hash, sizeof(hash));
}

/* `brief_max` is the limit for a record that does not keep all text whole. */
static void put_string(struct out *out, const char *name, const void *value, size_t len,
                       size_t brief_max)
{
    size_t len_max = out->is_brief ? brief_max : KM_AUDIT_TEXT_MAX;

    put_name(out, name);
    if (!out->is_unicode)
        put_quoted(out, value, MIN(len, len_max));
    else if (len > len_max)
        put_shortened(out, name, value, len);
    else if (!put_quoted(out, value, len))
        put_suffixed_hex(out, name, KM_AUDIT_BYTES_SUFFIX, value, len);
}

static void put_text(struct out *out, const char *name, const char *value)
{
    if (value && *value)
        put_string(out, name, value, strlen(value), BRIEF_TEXT_MAX);
}

static void put_label(struct out *out, const char *name, const void *value, size_t len)
{
    /* In format 1, a label of this length may be the beginning of a longer one. */
    out->has_format_2 |= out->is_unicode && len >= KM_AUDIT_OLD_LABEL_MAX;
    put_string(out, name, value, len, out->is_unicode ? BRIEF_LABEL_MAX : KM_AUDIT_OLD_LABEL_MAX);
}

/* --- members --- */

/* Byte strings may be secret, so only those that name or describe an object are written. */
static void put_attribute(struct out *out, const char *name, const Kmw__Attr *attr)
{
    const ProtobufCBinaryData *value = &attr->value;
    enum km_attr_kind kind = km_attr_kind(attr->type);
    size_t len = MIN(value->len, KM_AUDIT_VALUE_MAX);

    if (kind == KM_ATTR_BOOL && len == 1)
        put_number(out, name, value->data[0]);
    else if (kind == KM_ATTR_ULONG && len == 8)
        put_number(out, name, km_attr_get_u64(value->data));
    else if (kind == KM_ATTR_DATE)
        put_label(out, name, value->data, MIN(len, sizeof(CK_DATE)));
    else if (attr->type == CKA_LABEL)
        put_label(out, name, value->data, value->len);
    else if (kind == KM_ATTR_MECHANISMS || attr->type == CKA_ID || attr->type == CKA_EC_PARAMS)
        put_hex(out, name, value->data, len);
    else
        put_text(out, name, "omitted");
}

static void put_attributes(struct out *out, const Kmw__Template *template)
{
    put_name(out, "attributes");
    put(out, "{", 1);

    for (size_t i = 0; i < template->n_attrs; i++) {
        const Kmw__Attr *attr = template->attrs[i];
        const char *name = km_attr_name(attr->type);
        bool is_duplicate = km_attr_find(template->attrs, i, attr->type) != NULL;

        if (name && !is_duplicate)
            put_attribute(out, name, attr);
    }

    put(out, "}", 1);
}

static void put_description(struct out *out, const struct km_audit_object *object)
{
    if (out->is_brief && out->end - out->at < ROOM_FOR_LABELS)
        return;

    if (object->has_fingerprint)
        put_hex(out, "fingerprint", object->fingerprint, sizeof(object->fingerprint));
    if (object->label.len > 0)
        put_label(out, "label", object->label.data, object->label.len);
    put_text(out, "class", object->class);
}

static void put_objects(struct out *out, const struct km_audit_object *objects, size_t n)
{
    if (n == 0)
        return;

    put_name(out, "objects");

    for (size_t i = 0; i < n; i++) {
        put(out, i == 0 ? "[{" : ",{", 2);
        put_text(out, "role", objects[i].role);
        put_hex(out, "id", objects[i].id, KM_AUDIT_ID_LEN);
        put_description(out, &objects[i]);
        if (objects[i].attributes)
            put_attributes(out, objects[i].attributes);
        put(out, "}", 1);
    }

    put(out, "]", 1);
}

static void put_args(struct out *out, const struct km_audit_arg *args, size_t n)
{
    if (n == 0)
        return;

    put_name(out, "args");
    put(out, "{", 1);

    for (size_t i = 0; i < n; i++) {
        if (args[i].text)
            put_text(out, args[i].name, args[i].text);
        else
            put_number(out, args[i].name, args[i].number);
    }

    put(out, "}", 1);
}

static void put_caller(struct out *out, const struct km_audit_event *event)
{
    static const uint8_t no_address[KM_ADDRESS_LEN];
    char address[KM_ADDRESS_TEXT_MAX] = "";

    if (event->address && memcmp(event->address, no_address, KM_ADDRESS_LEN) != 0)
        km_address_format(event->address, address);

    put_text(out, "identity", event->identity);
    put_text(out, "serial", event->serial);
    put_text(out, "issuer", event->issuer);
    put_text(out, "workload", event->workload);
    put_text(out, "gateway", event->gateway);
    put_text(out, "address", address);
    put_text(out, "user", event->user);
    put_text(out, "program", event->program);
    if (event->program)
        put_number(out, "uid", event->uid);
}

static void put_token(struct out *out, const struct km_audit_event *event)
{
    size_t len = event->token_label ? strnlen(event->token_label, KM_AUDIT_VALUE_MAX) : 0;

    while (len > 0 && event->token_label[len - 1] == ' ')
        len--;

    if (event->token)
        put_hex(out, "token", event->token, KM_AUDIT_ID_LEN);
    if (len > 0)
        put_label(out, "token_label", event->token_label, len);
}

static void put_event(struct out *out, uint64_t server_id, const struct km_audit_event *event,
                      uint64_t count)
{
    const uint64_t request = htobe64(event->request_id);

    put(out, "\"server\":", strlen("\"server\":"));
    put_digits(out, server_id);
    put_number(out, "time_ms", event->utc_ms);
    put_text(out, "op", event->operation);
    put_text(out, "actions", event->actions);
    if (request != 0)
        put_hex(out, "request", (const uint8_t *)&request, sizeof(request));

    put_caller(out, event);
    put_token(out, event);
    put_objects(out, event->objects, event->n_objects);
    put_args(out, event->args, event->n_args);
    put_text(out, "mechanism", event->mechanism);
    if (event->session) {
        put_number(out, "session", event->session);
        put_number(out, "number", event->number);
    }

    put_text(out, "outcome", event->outcome);
    put_number(out, "rv", event->rv);
    if (event->is_denied)
        put_number(out, "denied", 1);
    put_text(out, "would_deny", event->would_deny);
    put_text(out, "rule", event->rule);
    if (event->has_policy_version)
        put_number(out, "policy", event->policy_version);
    put_text(out, "reason", event->reason);
    if (count > 0)
        put_number(out, "count", count);
    if (out->has_format_2)
        put_number(out, "format", 2);
}

size_t km_audit_event_json(uint64_t server_id, const struct km_audit_event *event, uint64_t count,
                           char *ret)
{
    const bool is_unicode = event->feature_level >= KM_AUDIT_UNICODE_LEVEL;
    struct out out = {ret, ret + KM_AUDIT_BODY_MAX, is_unicode, .is_brief = !is_unicode};

    put_event(&out, server_id, event, count);

    /* Only a change of many objects with long labels has no room for all of them. */
    if (out.at == out.end && !out.is_brief) {
        out = (struct out){ret, ret + KM_AUDIT_BODY_MAX, is_unicode, .is_brief = true};
        put_event(&out, server_id, event, count);
    }

    return (size_t)(out.at - ret);
}
