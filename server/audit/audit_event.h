/* SPDX-License-Identifier: Apache-2.0
 *
 * JSON formatting of audit events, and rate limiting of refusals. Private to server/audit.
 */
#ifndef KM_AUDIT_AUDIT_EVENT_H
#define KM_AUDIT_AUDIT_EVENT_H

#include "server/audit/audit.h"

/* Bytes of an event as JSON. The longest one has the attributes of 16 derived keys. */
#define KM_AUDIT_BODY_MAX (63 * 1024)

/* Writes `event` of server `server_id` to `ret` (KM_AUDIT_BODY_MAX bytes) as JSON members,
 * without braces or a terminating NUL. A `count` above 1 means that the record summarizes that
 * many events. Returns the length. */
size_t km_audit_event_json(uint64_t server_id, const struct km_audit_event *event, uint64_t count,
                           char *ret);

#define KM_AUDIT_KINDS 64

/* Counts the refusals that have the same identity, operation, outcome and rv. */
struct km_audit_refusal_kind {
    char identity[224];
    char operation[24];
    char outcome[12];
    uint64_t rv;
    uint64_t seen;
};

/* The refusals of the current second. The caller provides locking. */
struct km_audit_refusals {
    size_t n;
    struct km_audit_refusal_kind kinds[KM_AUDIT_KINDS]; /* the last one counts any overflow */
};

/* Counts a refusal. Returns true if it is within the rate limit and should be logged. */
bool km_audit_refusals_note(struct km_audit_refusals *refusals, const struct km_audit_event *event);

/* Iterates over the kinds that exceeded the rate limit. Returns a summary event, which borrows
 * from `refusals`, and the number of suppressed refusals; returns false at the end. `*i` starts
 * at 0. Afterwards the caller resets `refusals` by setting `n` to 0. */
bool km_audit_refusals_next(const struct km_audit_refusals *refusals, size_t *i,
                            struct km_audit_event *ret, uint64_t *ret_count);

#endif
