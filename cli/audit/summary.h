/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts audit records by identity, certificate, address, token, key and operation. Main thread
 * only.
 */
#ifndef KM_CLI_AUDIT_SUMMARY_H
#define KM_CLI_AUDIT_SUMMARY_H

#include "cli/audit/selection.h"

/* Prints a summary of the records that match both conditions. With `shows_others`, a second
 * table shows what else the same identities did in the same period. */
void audit_summarize(struct audit_cluster *cluster, Kmw__AuditFilter *filter,
                     const struct audit_selection *selection, bool shows_others);

/* Adds a copy of `value` to a filter's list of identities or keys, which has room for
 * KM_AUDIT_FILTER_VALUES_MAX, unless it is there. Returns false if the list is full. */
bool audit_values_add(char **values, size_t *n, const char *value);

#endif
