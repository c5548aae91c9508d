/* SPDX-License-Identifier: Apache-2.0
 *
 * Obtains and renews the certificate of a workload: a client whose configuration has the setting
 * `jwt` (docs/workloads.md). The functions log their errors. Main thread only.
 */
#ifndef KM_CLI_PKI_WORKLOAD_H
#define KM_CLI_PKI_WORKLOAD_H

#include "cli/client/cluster.h"

/* Exchanges the JWT of `config` (as for cluster_open) if the certificate is missing, past half of
 * its lifetime or refused by the cluster, or if `is_forced`. Creates a missing key. Writes the new
 * certificate's identity to `ret`, which is unchanged if none was due. */
enum cli_exit workload_renew(const char *config, bool is_forced, struct km_identity *ret);

/* Does the same before a command, if cli_options.config is a workload's. It fails only if there is
 * no certificate to try; with `waits`, not even then while the cluster is unreachable. */
enum cli_exit workload_prepare(bool waits);

/* Repeats what workload_prepare did, every few seconds. A daemon calls it once a second. */
void workload_maintain(void);

#endif
