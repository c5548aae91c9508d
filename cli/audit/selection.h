/* SPDX-License-Identifier: Apache-2.0
 *
 * Selects audit records by operation and role. Unlike a kmw.AuditFilter, the command applies this
 * itself. Main thread only.
 */
#ifndef KM_CLI_AUDIT_SELECTION_H
#define KM_CLI_AUDIT_SELECTION_H

#include "cli/audit/stream.h"

/* The lists are separated by commas. NULL selects everything. */
struct audit_selection {
    const char *operations; /* names such as key.rotate, or the part before or after their dot */
    const char *roles;
    bool wants_changes;
};

/* Logs an error and returns false if an operation or a role does not exist. */
bool audit_selection_check(const struct audit_selection *selection);

/* As audit_merge_next, but skips the records that are not selected. */
const struct audit_record *audit_selection_next(const struct audit_selection *selection,
                                                struct audit_merge *merge);

/* True if `list`, which is like audit_selection.operations, covers the operation of `record`. */
bool audit_has_operation(const json_t *record, const char *list);

#endif
