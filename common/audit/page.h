/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a bounded part of an audit log, for a reply or a copy. Any thread that may block on the
 * disk.
 */
#pragma once

#include "common/audit/filter.h"
#include "common/audit/line.h"

#define KM_AUDIT_PAGE_MAX (1024u * 1024) /* bytes of lines */

/* No record is shorter than its two hashes in hexadecimal. */
#define KM_AUDIT_PAGE_LINES_MAX (KM_AUDIT_PAGE_MAX / (4 * KM_AUDIT_HASH_LEN))

/* Consecutive valid records. */
struct km_audit_page {
    char *lines; /* those that the filter selects; the caller provides KM_AUDIT_PAGE_MAX bytes */
    size_t len;

    /* As in kmw.AuditReadReply. If the filter skips repeats, the caller provides
     * KM_AUDIT_PAGE_LINES_MAX elements for each. */
    uint64_t *skipped;
    uint64_t *skipped_since_ms;
    size_t n_skipped;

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
