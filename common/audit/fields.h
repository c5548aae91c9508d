/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the members of an audit record, which is not trusted to have any of them or their usual
 * types. Every `object` may be NULL. No state; any thread.
 */
#pragma once

#include "common/audit/line.h"

#include <jansson.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_AUDIT_FIELD_MAX (KM_AUDIT_TEXT_MAX + 1) /* bytes of a text member, including the NUL */

/* The identity in the record with which a server was founded, restored or recovered. */
#define KM_AUDIT_ORIGIN_IDENTITY "operator at the server's machine"

/* Parses a line. Its text is Unicode afterwards, whichever format it had. Returns NULL if it is not
 * JSON. Release the result with json_decref. */
json_t *km_audit_fields_parse(const char *line, size_t len);

/* True if the record says that it has format 2. Otherwise a label of KM_AUDIT_OLD_LABEL_MAX bytes
 * may be the beginning of a longer one. */
bool km_audit_has_format_2(const json_t *record);

/* Returns a numeric member, or 0. */
uint64_t km_audit_field_number(const json_t *object, const char *name);

/* Writes the original bytes of a text member, or an empty string, to `ret` (`size` bytes) and
 * returns `ret`. A NUL byte becomes '?'. The text is not sanitized. */
const char *km_audit_field_text(const json_t *object, const char *name, char *ret, size_t size);

/* True if the record says that a text member is only the beginning of its text. */
bool km_audit_field_is_shortened(const json_t *object, const char *name);

/* Writes the record's identity as ROLE/NAME, or as it is if it is no URI, and returns `ret`. */
const char *km_audit_field_who(const json_t *record, char ret[KM_AUDIT_FIELD_MAX]);

/* Returns the digits of the `request` of the valid record `line`, which are not terminated, or
 * NULL. It does not parse the line. */
const char *km_audit_find_request(const char *line, size_t len);

/* True if the record's request was denied. */
bool km_audit_is_denial(const json_t *record);

/* Returns the last record that existed before the valid record `line`. Numbers that an
 * "audit.damage" record skips do not count. */
uint64_t km_audit_predecessor(const char *line, size_t len);
