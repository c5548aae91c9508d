/* SPDX-License-Identifier: Apache-2.0
 *
 * Reading the cluster's policy. Main thread only.
 */
#ifndef KM_CLI_GOVERNANCE_POLICY_FETCH_H
#define KM_CLI_GOVERNANCE_POLICY_FETCH_H

#include "cli/client/cluster.h"

#define POLICY_IN_FORCE UINT_MAX /* instead of a version */
#define POLICY_REPORT_ONLY                                                 \
    (UINT_MAX - 1) /* instead of a version: the policy in report-only mode \
                    */
#define POLICY_VERSION_MAX (UINT_MAX - 2)

/* Fetches the text of `version`, and the history. `(*ret)->policy` is not NULL. Ownership and
 * errors are as for cluster_call. */
enum cli_exit policy_fetch(struct km_client *client, unsigned version, Kmw__Reply **ret);

#endif
