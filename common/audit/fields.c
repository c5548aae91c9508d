/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the members of audit records, for filters, summaries and the verifier.
 */
#include "common/audit/fields.h"

#include "common/audit/line.h"
#include "common/util/identity.h"
#include "common/util/sanitize.h"

#include <string.h>

json_t *km_audit_fields_parse(const char *line, size_t len)
{
    return json_loadb(line, len, JSON_ALLOW_NUL | JSON_DECODE_INT_AS_REAL, NULL);
}

/* Clients choose some numbers, which may exceed Jansson's integers. Those that are read are exact
 * as floating-point numbers. */
uint64_t km_audit_field_number(const json_t *object, const char *name)
{
    double value = json_number_value(json_object_get(object, name));

    return value > 0 && value < 0x1p63 ? (uint64_t)value : 0;
}

/* The writer escapes each byte as the code point of the same value, and Jansson returns UTF-8. */
const char *km_audit_field_text(const json_t *object, const char *name, char *ret, size_t size)
{
    const json_t *string = json_object_get(object, name);
    const unsigned char *text = (const unsigned char *)json_string_value(string);
    size_t len = json_string_length(string);
    size_t n = 0;

    for (size_t i = 0; i < len && n + 1 < size; i++) {
        unsigned byte = text[i];

        if (byte == 0xc2 || byte == 0xc3) /* U+0080 to U+00FF have two bytes */
            byte = (byte & 0x03) << 6 | (text[++i] & 0x3f);
        ret[n++] = byte != 0 ? (char)byte : '?';
    }

    ret[n] = '\0';
    return ret;
}

const char *km_audit_field_who(const json_t *record, char ret[KM_AUDIT_FIELD_MAX])
{
    struct km_identity identity;

    km_audit_field_text(record, "identity", ret, KM_AUDIT_FIELD_MAX);
    if (km_identity_parse(ret, &identity) == KM_OK)
        strcpy(ret, identity.who);
    return ret;
}

bool km_audit_is_denial(const json_t *record)
{
    return km_audit_field_number(record, "denied") != 0;
}

uint64_t km_audit_predecessor(const char *line, size_t len)
{
    uint64_t predecessor = km_audit_line_sequence(line, len) - 1;

    if (!km_audit_line_has_op(line, len, "audit.damage"))
        return predecessor;

    json_auto_t *record = km_audit_fields_parse(line, len);
    uint64_t last = km_audit_field_number(json_object_get(record, "args"), "last");

    return last < predecessor ? last : predecessor;
}
