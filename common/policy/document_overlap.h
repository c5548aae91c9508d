/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds entries that other entries or their own conditions keep from applying. Any thread.
 */
#ifndef KM_COMMON_POLICY_DOCUMENT_OVERLAP_H
#define KM_COMMON_POLICY_DOCUMENT_OVERLAP_H

#include "common/policy/document_check.h"

/* Reports each class that no object can get, because earlier classes match first. Returns their
 * number. The work is bounded, so a very large document is checked only in part. */
size_t km_document_report_shadowed(const struct km_document *document, km_finding_fn *report,
                                   void *context);

/* Reports the other entries that overlaps keep from applying, and warns if the document is too
 * large for a full check. Returns the number of warnings. */
size_t km_document_report_overlaps(const struct km_document *document, km_finding_fn *report,
                                   void *context);

#endif
