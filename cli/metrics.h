/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches and reads one server's metrics; docs/monitoring.md lists them. Names are complete, such
 * as "keymoot_request_duration_seconds_bucket". Results borrow from the reply. Any thread.
 */
#ifndef KM_CLI_METRICS_H
#define KM_CLI_METRICS_H

#include "cli/cluster.h"

/* Asks `server` itself, which needs no lease to answer and does not audit the request. Times out
 * like cluster_try_call_server. On success, `(*ret)->metrics` is not NULL, and the caller frees
 * `*ret` with kmw__reply__free_unpacked(reply, NULL). `error` may be NULL. */
enum cli_exit metrics_fetch(const char *config, const Kmw__Server *server, Kmw__Reply **ret,
                            struct km_error *error);

/* Returns the family `name`, or an empty one; never NULL. The family of a histogram has the name
 * without _bucket, _sum or _count, and its buckets are cumulative and in ascending order. */
const Kmw__MetricFamily *metrics_family(const Kmw__MetricsReply *metrics, const char *name);

/* Returns the value of the first sample of the family `name`, or `otherwise` if there is none. */
double metrics_value(const Kmw__MetricsReply *metrics, const char *name, double otherwise);

/* Returns the value of the label `name`, or "" if the sample has none. */
const char *metrics_label(const Kmw__MetricSample *sample, const char *name);

#endif
