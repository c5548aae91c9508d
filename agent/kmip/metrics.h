/* SPDX-License-Identifier: Apache-2.0
 *
 * The metrics of the KMIP gateway (docs/reference/monitoring.md). Any thread.
 */
#pragma once

#include "agent/kmip/message.h"
#include "common/net/http.h"

#include <pthread.h>
#include <stdatomic.h>

/* The owner zeroes it and initializes the lock. */
struct kmip_metrics {
    atomic_bool is_cluster_available;
    atomic_llong certificate_end_s;
    atomic_uint n_connections;
    atomic_ullong n_dropped;
    atomic_ullong n_failed_handshakes;

    pthread_mutex_t lock; /* protects `counters` */
    struct kmip_counter *counters;
};

/* For km_http_open. Their argument is a struct kmip_metrics. */
extern const struct km_http_page kmip_metrics_pages[];

/* Counts an operation. Borrows the strings until kmip_metrics_fini. */
void kmip_metrics_count(struct kmip_metrics *metrics, const char *client, const char *operation,
                        enum kmip_result result);

/* Frees the counters and the lock. */
void kmip_metrics_fini(struct kmip_metrics *metrics);
