/* SPDX-License-Identifier: Apache-2.0
 *
 * Formats audit events as JSON without allocating memory. Text is truncated and escaped, so a
 * record is one line of valid JSON whatever a client sends. No state; any thread.
 */
#include "server/audit/audit_private.h"

#include "common/pkcs11/attr.h"
#include "common/util/hex.h"
#include "common/util/identity.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define TEXT_MAX 256 /* longer strings are truncated */

/* Labels are left out once less room remains, which only a change of many keys with long labels
 * needs. The rest of a record is longest for the ids of 128 keys, and for the attributes of 16
 * derived keys, which follow at most three labels. */
#define ROOM_FOR_LABELS (24 * 1024)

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

    size_t start = 0; /* of the characters that need no escaping and are not written yet */
    for (size_t i = 0; i < len; i++) {
        unsigned char c = (unsigned char)value[i];
        char text[8];

        if (c >= 0x20 && c < 0x7f && c != '"' && c != '\\')
            continue;

        put(out, value + start, i - start);
        put(out, text, (size_t)snprintf(text, sizeof(text), "\\u%04x", c));
        start = i + 1;
    }

    if (start < len)
        put(out, value + start, len - start);
    put(out, "\"", 1);
}

static void put_text(struct out *out, const char *name, const char *value)
{
    if (value && *value)
        put_string(out, name, value, MIN(strlen(value), TEXT_MAX));
}

static void put_hex(struct out *out, const char *name, const uint8_t *data, size_t len)
{
    char text[KM_HEX_SIZE(KM_AUDIT_VALUE_MAX)];

    km_hex_encode(data, len, text, sizeof(text));
    put_string(out, name, text, strlen(text));
}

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

static void put_description(struct out *out, const struct km_audit_object *object)
{
    if (out->end - out->at < ROOM_FOR_LABELS)
        return;

    if (object->has_fingerprint)
        put_hex(out, "fingerprint", object->fingerprint, sizeof(object->fingerprint));
    if (object->label.len > 0)
        put_string(out, "label", (const char *)object->label.data,
                   MIN(object->label.len, KM_AUDIT_VALUE_MAX));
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
        put_string(out, "token_label", event->token_label, len);
}

size_t km_audit_event_json(uint64_t server_id, const struct km_audit_event *event, uint64_t count,
                           char *ret)
{
    struct out out = {ret, ret + KM_AUDIT_BODY_MAX};
    char text[40];

    put(&out, text, (size_t)snprintf(text, sizeof(text), "\"server\":%" PRIu64, server_id));
    put_number(&out, "time_ms", event->utc_ms);
    put_text(&out, "op", event->operation);
    put_text(&out, "actions", event->actions);
    if (event->request_id != 0) {
        snprintf(text, sizeof(text), "%016" PRIx64, event->request_id);
        put_text(&out, "request", text);
    }

    put_caller(&out, event);
    put_token(&out, event);
    put_objects(&out, event->objects, event->n_objects);
    put_args(&out, event->args, event->n_args);
    put_text(&out, "mechanism", event->mechanism);
    if (event->session) {
        put_number(&out, "session", event->session);
        put_number(&out, "number", event->number);
    }

    put_text(&out, "outcome", event->outcome);
    put_number(&out, "rv", event->rv);
    if (event->is_denied)
        put_number(&out, "denied", 1);
    put_text(&out, "would_deny", event->would_deny);
    put_text(&out, "rule", event->rule);
    if (event->has_policy_version)
        put_number(&out, "policy", event->policy_version);
    put_text(&out, "reason", event->reason);
    if (count > 0)
        put_number(&out, "count", count);
    return (size_t)(out.at - ret);
}
