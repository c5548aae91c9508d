/* SPDX-License-Identifier: Apache-2.0
 *
 * Formats audit events as JSON without allocating memory, and rate-limits refusals. Text is
 * truncated and escaped, so a record is one line of valid JSON whatever a client sends. No
 * state; any thread.
 */
#include "server/audit/audit_event.h"

#include "common/pkcs11/attr.h"
#include "common/util/hex.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#define TEXT_MAX 256  /* longer strings are truncated */
#define VALUE_MAX 128 /* longer attribute values are truncated */
#define ID_LEN 16

struct out {
    char *at;
    char *end;
};

static void put(struct out *out, const char *text, size_t len)
{
    /* The limits above prevent this. A truncated record would still be chained correctly. */
    if (len > (size_t)(out->end - out->at))
        len = (size_t)(out->end - out->at);
    memcpy(out->at, text, len);
    out->at += len;
}

static void put_name(struct out *out, const char *name)
{
    if (out->at[-1] != '{')
        put(out, ",", 1);
    put(out, "\"", 1);
    put(out, name, strlen(name));
    put(out, "\":", 2);
}

static void put_number(struct out *out, const char *name, uint64_t value)
{
    char digits[20];
    size_t at = sizeof(digits);

    do
        digits[--at] = (char)('0' + value % 10);
    while ((value /= 10) != 0);
    put_name(out, name);
    put(out, digits + at, sizeof(digits) - at);
}

static void put_string(struct out *out, const char *name, const char *value, size_t len)
{
    put_name(out, name);
    put(out, "\"", 1);

    for (size_t i = 0; i < len; i++) {
        unsigned char c = (unsigned char)value[i];
        char text[8];

        if (c >= 0x20 && c < 0x7f && c != '"' && c != '\\')
            put(out, &value[i], 1);
        else
            put(out, text, (size_t)snprintf(text, sizeof(text), "\\u%04x", c));
    }

    put(out, "\"", 1);
}

static void put_text(struct out *out, const char *name, const char *value)
{
    if (value && *value)
        put_string(out, name, value, strnlen(value, TEXT_MAX));
}

static void put_hex(struct out *out, const char *name, const uint8_t *data, size_t len)
{
    char byte[KM_HEX_SIZE(1)];

    put_name(out, name);
    put(out, "\"", 1);

    for (size_t i = 0; i < len; i++)
        put(out, km_hex_encode(&data[i], 1, byte, sizeof(byte)), 2);
    put(out, "\"", 1);
}

/* Byte strings may be secret, so only those that name or describe an object are written. */
static void put_attribute(struct out *out, const char *name, const Kmw__Attr *attr)
{
    const ProtobufCBinaryData *value = &attr->value;
    enum km_attr_kind kind = km_attr_kind(attr->type);
    size_t len = value->len < VALUE_MAX ? value->len : VALUE_MAX;

    if (kind == KM_ATTR_BOOL && len == 1)
        put_number(out, name, value->data[0]);
    else if (kind == KM_ATTR_ULONG && len == 8)
        put_number(out, name, km_attr_get_u64(value->data));
    else if (kind == KM_ATTR_DATE || attr->type == CKA_LABEL)
        put_string(out, name, (const char *)value->data, len);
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

static void put_objects(struct out *out, const struct km_audit_object *objects, size_t n)
{
    if (n == 0)
        return;

    put_name(out, "objects");

    for (size_t i = 0; i < n; i++) {
        put(out, i == 0 ? "[{" : ",{", 2);
        put_text(out, "role", objects[i].role);
        put_hex(out, "id", objects[i].id, ID_LEN);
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

size_t km_audit_event_json(uint64_t server_id, const struct km_audit_event *event, uint64_t count,
                           char *ret)
{
    struct out out = {ret, ret + KM_AUDIT_BODY_MAX};
    char text[40];

    put(&out, text, (size_t)snprintf(text, sizeof(text), "\"server\":%" PRIu64, server_id));
    put_number(&out, "time_ms", event->utc_ms);
    put_text(&out, "op", event->operation);
    put_text(&out, "identity", event->identity);
    put_text(&out, "user", event->user);
    put_text(&out, "program", event->program);
    if (event->program)
        put_number(&out, "uid", event->uid);
    if (event->token)
        put_hex(&out, "token", event->token, ID_LEN);

    put_objects(&out, event->objects, event->n_objects);
    put_args(&out, event->args, event->n_args);
    put_text(&out, "mechanism", event->mechanism);
    if (event->session) {
        put_number(&out, "session", event->session);
        put_number(&out, "number", event->number);
    }

    put_text(&out, "outcome", event->outcome);
    put_number(&out, "rv", event->rv);
    put_text(&out, "rule", event->rule);
    put_text(&out, "reason", event->reason);
    if (count > 1)
        put_number(&out, "count", count);
    return (size_t)(out.at - ret);
}

static const char *or_empty(const char *text)
{
    return text ? text : "";
}

static bool is_of_kind(const struct km_audit_event *event, const struct km_audit_refusal_kind *kind)
{
    return kind->rv == event->rv && strcmp(kind->identity, or_empty(event->identity)) == 0 &&
           strcmp(kind->operation, or_empty(event->operation)) == 0 &&
           strcmp(kind->outcome, or_empty(event->outcome)) == 0;
}

static struct km_audit_refusal_kind *find_or_add_kind(struct km_audit_refusals *refusals,
                                                      const struct km_audit_event *event)
{
    static const struct km_audit_event overflow = {
        .identity = "*", .operation = "*", .outcome = "*"};

    for (size_t i = 0; i < refusals->n; i++)
        if (is_of_kind(event, &refusals->kinds[i]))
            return &refusals->kinds[i];

    if (refusals->n == KM_AUDIT_KINDS)
        return &refusals->kinds[KM_AUDIT_KINDS - 1];
    if (refusals->n == KM_AUDIT_KINDS - 1)
        event = &overflow;

    struct km_audit_refusal_kind *kind = &refusals->kinds[refusals->n++];
    *kind = (struct km_audit_refusal_kind){.rv = event->rv};
    snprintf(kind->identity, sizeof(kind->identity), "%s", or_empty(event->identity));
    snprintf(kind->operation, sizeof(kind->operation), "%s", or_empty(event->operation));
    snprintf(kind->outcome, sizeof(kind->outcome), "%s", or_empty(event->outcome));
    return kind;
}

bool km_audit_refusals_note(struct km_audit_refusals *refusals, const struct km_audit_event *event)
{
    struct km_audit_refusal_kind *kind = find_or_add_kind(refusals, event);

    kind->seen++;
    return kind->seen <= KM_AUDIT_DENIALS_PER_S;
}

bool km_audit_refusals_next(const struct km_audit_refusals *refusals, size_t *i,
                            struct km_audit_event *ret, uint64_t *ret_count)
{
    while (*i < refusals->n && refusals->kinds[*i].seen <= KM_AUDIT_DENIALS_PER_S)
        ++*i;
    if (*i >= refusals->n)
        return false;

    *ret = (struct km_audit_event){.identity = refusals->kinds[*i].identity,
                                   .operation = refusals->kinds[*i].operation,
                                   .outcome = refusals->kinds[*i].outcome,
                                   .rv = refusals->kinds[*i].rv};
    *ret_count = refusals->kinds[*i].seen - KM_AUDIT_DENIALS_PER_S;
    ++*i;
    return true;
}
