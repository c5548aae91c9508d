/* SPDX-License-Identifier: Apache-2.0
 *
 * Obtains and renews the certificate of a workload: a client whose configuration has the setting
 * `jwt` (docs/reference/workloads.md). The functions log their errors. Main thread only.
 */
#pragma once

#include "common/program/client/connect.h"

/* Checks that `path` and its directory, where they exist, belong to the caller or root, and that
 * the file is not world-writable. Logs nothing. Errors: KM_ERR_DENIED. */
enum km_err workload_check_owner(const char *path, struct km_error *error) KM_CHECKED;

/* Exchanges the JWT of `config` (as for cluster_open) if the certificate is missing, past half of
 * its lifetime or refused by the cluster, or if `is_forced`. Creates a missing key. Writes the new
 * certificate's identity to `ret`, which is unchanged if none was due. */
enum cli_exit workload_renew(const char *config, bool is_forced, struct km_identity *ret);

/* Does the same before a command, if cli_options.config is a workload's, and again whenever a
 * login's request finds that the certificate has ended. It fails only if the certificate is missing
 * or has expired; with `waits`, not even then while the cluster is unreachable. `is_forced` applies
 * only to the first exchange. */
enum cli_exit workload_prepare(bool is_forced, bool waits);

/* True if workload_prepare has found a workload's configuration. */
bool workload_is_configured(void);

/* Repeats what workload_prepare did, every few seconds or if `is_urgent`. A daemon calls it at
 * least once a second. Returns false if the certificate now has another name, which this process's
 * clients refuse. */
bool workload_maintain(bool is_urgent);
