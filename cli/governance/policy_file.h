/* SPDX-License-Identifier: Apache-2.0
 *
 * Reading a policy from a file or the cluster, and parsing it. Errors are printed as
 * NAME:LINE:COLUMN: cause, a form that editors and build pipelines recognize. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"
#include "common/policy/policy.h"
#include "common/util/try.h"

/* Instead of a version: */
#define POLICY_IN_FORCE UINT_MAX
#define POLICY_REPORT_ONLY (UINT_MAX - 1)

#define POLICY_VERSION_MAX (UINT_MAX - 2)

KM_DEFINE_CLEANUP(policy_freep, struct km_policy, km_policy_free)

/* Fetches the text of `version`, and the history, with cluster_call_or_exit. */
const Kmw__PolicyReply *policy_fetch(unsigned version);

/* Reads the text of a policy file. The caller frees `*ret`. Errors, logged: CLI_CONF. */
enum cli_exit policy_file_read(const char *path, uint8_t **ret, size_t *ret_len);

/* Parses a text that messages call `name`. The caller frees `*ret`. Errors, printed: CLI_CONF. */
enum cli_exit policy_parse(const char *name, const uint8_t *text, size_t len,
                           struct km_policy **ret);

/* Like policy_parse, for a text that the cluster has stored; see km_policy_load. */
enum cli_exit policy_load(const char *name, ProtobufCBinaryData text, struct km_policy **ret);

/* Reads and parses a policy file, with the results and errors of policy_file_read and
 * policy_parse. */
enum cli_exit policy_file_load(const char *path, struct km_policy **ret);

/* Prints which backups the pinned custodians exempt from approval, if there are any. */
void policy_print_custodians(const struct km_policy *policy);

/* Prints the policy's warnings, and returns their number. */
size_t policy_warn(const char *name, const struct km_policy *policy);

/* Refuses a policy that nearly matches one of the cluster's tokens, as the servers will, so that a
 * dry run shows it too. Errors, printed: CLI_FAILED. */
enum cli_exit policy_check_tokens(const char *name, const struct km_policy *policy);

/* Parses a text and makes the checks of km_policy_check. Errors, printed: CLI_CONF, CLI_FAILED. */
enum cli_exit policy_check_text(const char *name, const uint8_t *text, size_t len);
