/* SPDX-License-Identifier: Apache-2.0
 *
 * The metrics of a server's state, and the HTTP pages for monitoring.
 */
#pragma once

#include "common/net/http.h"
#include "common/config/conf.h"
#include "server/net/client_listener.h"
#include "server/service/service.h"

#include <stdatomic.h>

/* The sources of the metrics; all borrowed. */
struct km_metrics {
    const struct km_server_conf *conf;
    struct km_service *service;
    struct km_store *store;
    struct km_replica *replica;
    struct km_backend *backend;
    struct km_audit *audit;
    const struct km_client_listener *_Atomic listener; /* NULL until it is open */
    uint64_t start_ms;                                 /* km_utc_ms */
    _Atomic int64_t loop_turn_ms; /* km_now_ms; the event loop sets it every second */
};

/* Adds the metrics of the server's state to `samples`; `metrics` is a struct km_metrics. The time
 * that this takes does not depend on the number of keys. Any thread. */
void km_metrics_collect(void *metrics, struct km_samples *samples);

/* The pages, which take a struct km_metrics as `arg`. /metrics uses the Prometheus text format,
 * version 0.0.4. /health reports whether applications are served, and on loopback also why not.
 * /live reports only whether the event loop runs. */
extern const struct km_http_page km_metrics_pages[];
