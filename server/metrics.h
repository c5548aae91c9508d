/* SPDX-License-Identifier: Apache-2.0
 *
 * The HTTP pages for monitoring. They never name an application, a token or a key.
 */
#ifndef KM_SERVER_METRICS_H
#define KM_SERVER_METRICS_H

#include "server/config/conf.h"
#include "server/net/client_listener.h"
#include "server/net/http.h"
#include "server/service/service.h"

#include <stdatomic.h>

/* The sources of the metrics; all borrowed. */
struct km_metrics {
    const struct km_server_conf *conf;
    struct km_service *service;
    struct km_store *store;
    struct km_replica *replica;
    const struct km_client_listener *listener;
    struct km_backend *backend;
    struct km_audit *audit;
    atomic_llong certificate_start; /* Unix times */
    atomic_llong certificate_end;
};

/* The pages, which take a struct km_metrics as `arg`. /metrics uses the Prometheus text format,
 * version 0.0.4. /health reports whether applications are served, and if not, why. */
extern const struct km_http_page km_metrics_pages[];

#endif
