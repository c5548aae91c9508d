/* SPDX-License-Identifier: Apache-2.0
 *
 * Audit records and times as people read and write them. Main thread only.
 */
#ifndef KM_CLI_AUDIT_TEXT_H
#define KM_CLI_AUDIT_TEXT_H

#include "cli/audit/stream.h"

/* Prints a record as one line: as it is, or as sanitized text. */
void audit_print(const struct audit_record *record, bool is_json);

/* Parses the value of the option --`name`: a date, a time or an age. NULL leaves `*ret_ms`
 * unchanged. Logs the error and returns false if it is invalid. */
bool audit_parse_time(const char *name, const char *text, uint64_t *ret_ms);

/* As audit_parse_time for --since and --until. A period that is empty is an error too. */
bool audit_parse_period(const char *since, const char *until, uint64_t *ret_since_ms,
                        uint64_t *ret_until_ms);

#endif
