/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches one server's metrics; docs/monitoring.md lists them. Any thread.
 */
#ifndef KM_CLI_CLIENT_METRICS_H
#define KM_CLI_CLIENT_METRICS_H

#include "cli/client/cluster.h"

/* Asks `server` itself, which needs no lease to answer and does not audit the request. Times out
 * like cluster_try_call_server. On success, `(*ret)->metrics` is not NULL, and the caller frees
 * `*ret` with kmw__reply__free_unpacked(reply, NULL). `error` may be NULL. */
enum cli_exit metrics_fetch(const char *config, const Kmw__Server *server, Kmw__Reply **ret,
                            struct km_error *error);

#endif
