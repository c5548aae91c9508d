/* SPDX-License-Identifier: Apache-2.0
 *
 * JSON formatting of audit events. Private to server/audit.
 */
#ifndef KM_AUDIT_EVENT_H
#define KM_AUDIT_EVENT_H

#include "server/audit/audit.h"

#define KM_AUDIT_ID_LEN 16
#define KM_AUDIT_VALUE_MAX 128 /* longer labels and attribute values are truncated */

/* Writes `event` of server `server_id` to `ret` (KM_AUDIT_BODY_MAX bytes) as JSON members,
 * without braces or a terminating NUL. A `count` other than 0 means that the record summarizes that
 * many events. Returns the length. */
size_t km_audit_event_json(uint64_t server_id, const struct km_audit_event *event, uint64_t count,
                           char *ret);

#endif
