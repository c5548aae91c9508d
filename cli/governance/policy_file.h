/* SPDX-License-Identifier: Apache-2.0
 *
 * Reading and parsing a policy. Errors are printed as NAME:LINE:COLUMN: cause, a form that editors
 * and build pipelines recognize. Main thread only.
 */
#ifndef KM_CLI_GOVERNANCE_POLICY_FILE_H
#define KM_CLI_GOVERNANCE_POLICY_FILE_H

#include "cli/core/cli.h"
#include "common/policy/policy.h"

/* Reads the text of a policy file. The caller frees `*ret`. Errors, logged: CLI_CONF. */
enum cli_exit policy_file_read(const char *path, uint8_t **ret, size_t *ret_len);

/* Parses a text that messages call `name`. The caller frees `*ret`. Errors, printed: CLI_CONF. */
enum cli_exit policy_parse(const char *name, const uint8_t *text, size_t len,
                           struct km_policy **ret);

/* Reads and parses a policy file, with the results and errors of the two functions above. */
enum cli_exit policy_file_load(const char *path, struct km_policy **ret);

/* Prints which backups the pinned custodians exempt from approval, if there are any. */
void policy_print_custodians(const struct km_policy *policy);

/* Prints the policy's warnings, and returns their number. */
size_t policy_warn(const char *name, const struct km_policy *policy);

/* Makes the checks of km_policy_check. Errors, printed: CLI_FAILED. */
enum cli_exit policy_check(const char *name, const struct km_policy *policy);

/* Parses a text and makes those checks. Errors, printed: CLI_CONF, CLI_FAILED. */
enum cli_exit policy_check_text(const char *name, const uint8_t *text, size_t len);

#endif
