/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds entries that other entries or their own conditions keep from applying. Any thread.
 */
#ifndef KM_COMMON_POLICY_OVERLAP_H
#define KM_COMMON_POLICY_OVERLAP_H

#include "common/policy/check.h"

/* Reports each class that no object can get, because earlier classes match first. Returns their
 * number. The work is bounded, so a very large policy is checked only in part. */
size_t km_policy_report_shadowed(const struct km_policy *policy, km_finding_fn *report,
                                 void *context);

/* Reports the other entries that overlaps keep from applying, and warns if the policy is too
 * large for a full check. Returns the number of warnings. */
size_t km_policy_report_overlaps(const struct km_policy *policy, km_finding_fn *report,
                                 void *context);

#endif
