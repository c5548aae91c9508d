/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts and settings of the server that background jobs use.
 */
#ifndef KM_JOBS_ENVIRONMENT_H
#define KM_JOBS_ENVIRONMENT_H

#include "server/audit/audit.h"
#include "server/service/service.h"

#include <stdatomic.h>

/* All pointers are borrowed until the jobs have stopped. */
struct km_job_env {
    struct km_service *service;
    struct km_store *store;
    struct km_replica *replica;
    struct km_backend *backend;
    struct km_audit *audit;

    uint64_t server_id;
    const char *data_dir;     /* NULL: there is no replaced log to remove */
    unsigned erase_period_ms; /* as in km_replica_conf; 0: session key copies never expire */
    unsigned min_hsms;        /* as in km_service_conf */

    /* As km_monitor_request_restart_check; NULL: there is no such check. */
    enum km_err (*check_restart)(const atomic_bool *is_stopping, struct km_error *error);
};

#endif
