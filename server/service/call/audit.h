/* SPDX-License-Identifier: Apache-2.0
 *
 * The audit records of a call. Keys, mechanism and new objects are taken from the call itself;
 * an operation only adds its other arguments.
 */
#pragma once

#include "server/audit/audit.h"
#include "server/service/call/op_table.h"
#include "server/service/state/state.h"

/* Adds a numeric argument to the call's records; at most KM_CALL_ARGS_MAX in all. `name` is static.
 */
void km_call_audit_number(struct km_call *call, const char *name, uint64_t value);

/* Adds a text argument, which is borrowed until the call ends and must not be a secret. */
void km_call_audit_text(struct km_call *call, const char *name, const char *value);

/* Adds a copy of `value` in hexadecimal. It must not be a secret. Errors: out of memory. */
enum km_flow km_call_audit_hex(struct km_call *call, const char *name, ProtobufCBinaryData value);

/* Returns how much the call matters when the audit log is short of space. */
enum km_audit_priority km_call_audit_priority(const struct km_call *call);

/* Records that the call is about to change something, and blocks until the record is on disk.
 * `command` is the log command, or NULL for a change without one. Errors: RETRY_OTHER or BUSY if
 * the record cannot be written; the change must not be made then. A dry run ends here, with the
 * result of km_call_try. */
enum km_flow km_call_audit_proposal(struct km_call *call, const Kml__Command *command);

/* True if one of the call's effects is the action `export`; false before they are listed. Routine
 * ones, such as reading the shared secret of a key agreement, count only `with_routine`. */
bool km_call_counts_as_export(const struct km_call *call, bool with_routine);

/* True if the reply must wait until the call's record is on disk, which needs a thread that may
 * block: for an export that is not denied, and for every call with `audit = each`. */
bool km_call_waits_for_audit(const struct km_call *call);

/* Records call->out, if the operation is audited or was denied. `is_mandatory`: exempt from the
 * identity's budgets. Errors: as km_audit_write. */
enum km_err km_call_audit_outcome(struct km_call *call, bool is_mandatory) KM_CHECKED;

/* Records a change that a background job is about to propose, and blocks until the record is on
 * disk. `event` needs only the operation and its details. Errors: KM_ERR_BUSY if the log does
 * not admit it now; as km_audit_write. */
enum km_err km_service_audit_proposal(struct km_service *service,
                                      struct km_audit_event event) KM_CHECKED;

/* Records the store's `result` for that change. Errors: as km_audit_write. */
enum km_err km_service_audit_result(struct km_service *service, struct km_audit_event event,
                                    const Kml__Result *result) KM_CHECKED;
