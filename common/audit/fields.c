/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the members of audit records, for filters, summaries and the verifier.
 */
#include "config.h"

#include "common/audit/fields.h"

#include "common/audit/text.h"
#include "common/util/hex.h"
#include "common/util/identity.h"
#include "common/util/sanitize.h"

#include <string.h>
#include <sys/param.h>

json_t *km_audit_fields_parse(const char *line, size_t len)
{
    json_auto_t *record = json_loadb(line, len, JSON_ALLOW_NUL | JSON_DECODE_INT_AS_REAL, NULL);

    /* Without an escape, both formats are the same. */
    if (memchr(line, '\\', len) && !km_audit_has_format_2(record) && !km_audit_text_convert(record))
        return NULL;
    return json_incref(record);
}

bool km_audit_has_format_2(const json_t *record)
{
    return km_audit_field_number(record, "format") >= 2;
}

/* Clients choose some numbers, which may exceed Jansson's integers. Those that are read are exact
 * as floating-point numbers. */
uint64_t km_audit_field_number(const json_t *object, const char *name)
{
    double value = json_number_value(json_object_get(object, name));

    return value > 0 && value < 0x1p63 ? (uint64_t)value : 0;
}

const char *km_audit_field_text(const json_t *object, const char *name, char *ret, size_t size)
{
    const json_t *string = json_object_get(object, name);
    const json_t *hex =
        string ? km_audit_text_companion(object, name, KM_AUDIT_BYTES_SUFFIX) : NULL;
    size_t len = MIN(json_string_length(hex) / 2, size - 1);

    if (len == 0 || !km_hex_decode(json_string_value(hex), (uint8_t *)ret, len)) {
        len = MIN(json_string_length(string), size - 1);
        memcpy(ret, len > 0 ? json_string_value(string) : "", len);
    }

    for (char *nul = ret; (nul = memchr(nul, '\0', len - (size_t)(nul - ret)));)
        *nul = '?';

    ret[len] = '\0';
    return ret;
}

bool km_audit_field_is_shortened(const json_t *object, const char *name)
{
    return km_audit_text_companion(object, name, KM_AUDIT_HASH_SUFFIX) != NULL;
}

const char *km_audit_field_who(const json_t *record, char ret[KM_AUDIT_FIELD_MAX])
{
    struct km_identity identity;

    km_audit_field_text(record, "identity", ret, KM_AUDIT_FIELD_MAX);
    if (km_identity_parse(ret, &identity) == KM_OK)
        strcpy(ret, identity.who);
    return ret;
}

const char *km_audit_find_request(const char *line, size_t len)
{
    static const char name[] = ",\"request\":\"";
    const char *member = memmem(line, len, name, strlen(name));
    const char *digits = member ? member + strlen(name) : NULL;

    /* The line's newline ends the digits at the latest. */
    return digits && strspn(digits, "0123456789abcdef") == KM_AUDIT_REQUEST_LEN ? digits : NULL;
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
