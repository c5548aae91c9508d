/* SPDX-License-Identifier: Apache-2.0
 *
 * Reading the cluster's policy. Main thread only.
 */
#ifndef KM_CLI_GOVERNANCE_POLICY_FETCH_H
#define KM_CLI_GOVERNANCE_POLICY_FETCH_H

#include "cli/client/cluster.h"

/* Instead of a version: */
#define POLICY_IN_FORCE UINT_MAX
#define POLICY_REPORT_ONLY (UINT_MAX - 1)

#define POLICY_VERSION_MAX (UINT_MAX - 2)

/* Fetches the text of `version`, and the history, with cluster_call_or_exit. */
const Kmw__PolicyReply *policy_fetch(unsigned version);

#endif
