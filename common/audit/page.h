/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a bounded part of an audit log, for a reply or a copy. No state; any thread that may block
 * on the disk.
 */
#pragma once

#include "common/audit/line.h"
#include "common/wire/wire.pb-c.h"

#include <jansson.h>

#define KM_AUDIT_PAGE_MAX (1024u * 1024) /* bytes of lines */
#define KM_AUDIT_FILTER_VALUES_MAX 256   /* identities, and keys, in a filter */

/* A filter's key is an object id, a fingerprint, a label, the SHA-256 of a shortened label, or this
 * tag followed by hexadecimal digits. */
#define KM_AUDIT_TAG_CKA_ID "CKA_ID=" /* the CKA_ID that a request gave to the object */

/* Consecutive valid records. */
struct km_audit_page {
    char *lines; /* those that the filter selects; the caller provides KM_AUDIT_PAGE_MAX bytes */
    size_t len;
    uint64_t first; /* as in kmw.AuditReadReply; 0: the page is empty */
    uint64_t last;
    uint64_t predecessor;
    struct km_audit_chain previous; /* what the first record that was read follows */
};

/* Fills `page` with what `request` asks for from the log in `dir`, which need not exist. Damaged
 * records count as missing. The page ends before a missing record or a break in the chain, when it
 * is full, or after half a second. Errors: KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_audit_page_read(const char *dir, const Kmw__AuditRead *request,
                               struct km_audit_page *page, struct km_error *error) KM_CHECKED;

/* True if `object`, an element of a record's `objects` or NULL, is one of the filter's keys. */
bool km_audit_has_key(const json_t *object, const Kmw__AuditFilter *filter);

/* True if `record` deletes or reinitializes a token whose id is among the filter's keys. */
bool km_audit_erases_key(const json_t *record, const Kmw__AuditFilter *filter);
