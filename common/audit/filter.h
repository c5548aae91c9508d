/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies a kmw.AuditFilter to records, on the servers and in the command. No state; any thread.
 */
#pragma once

#include "common/wire/wire.pb-c.h"

#include <jansson.h>
#include <stdbool.h>

#define KM_AUDIT_FILTER_LIST_MAX 8192  /* bytes of a filter's operations, and of its roles */
#define KM_AUDIT_FILTER_VALUES_MAX 256 /* identities, and keys, in a filter */

/* A filter's key is an object id, a fingerprint, a label, the SHA-256 of a shortened label, or this
 * tag followed by hexadecimal digits. */
#define KM_AUDIT_TAG_CKA_ID "CKA_ID=" /* the CKA_ID that a request gave to the object */

/* True if the filter has a condition other than its period. */
bool km_audit_filter_has_conditions(const Kmw__AuditFilter *filter);

/* True if the record in `line` meets all conditions other than the period. */
bool km_audit_filter_selects(const Kmw__AuditFilter *filter, const char *line, size_t len);

/* True if `object`, an element of a record's `objects` or NULL, is one of the filter's keys. */
bool km_audit_has_key(const json_t *object, const Kmw__AuditFilter *filter);

/* True if `record` deletes or reinitializes a token whose id is among the filter's keys. */
bool km_audit_erases_key(const json_t *record, const Kmw__AuditFilter *filter);

/* --- lists of operations or roles, separated by commas. An operation is a name such as key.rotate,
 * or the part before or after its dot. --- */

/* The operations of all requests. NULL ends the array. */
extern const char *const km_audit_requests[];

/* True if `list` covers one of `names`, which NULL ends. */
bool km_audit_covers_any(const char *list, const char *const *names);

/* True if `list` covers the operation of `record`. */
bool km_audit_has_operation(const json_t *record, const char *list);

/* Copies the first item of `*list` without the blanks around it, and advances the list. Returns
 * false after the last item. `ret` has KM_AUDIT_FIELD_MAX bytes. */
bool km_audit_take_item(const char **list, char *ret);
