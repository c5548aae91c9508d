/* SPDX-License-Identifier: Apache-2.0
 *
 * The server's background jobs. jobs.c has the table of them.
 */
#pragma once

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

    const struct km_member *members; /* from server.conf; they are asked to finish a join */
    size_t n_members;

    /* As km_monitor_request_restart_check; NULL: there is no such check. */
    enum km_err (*check_restart)(const atomic_bool *is_stopping, struct km_error *error);
};

struct km_jobs;

/* Starts all jobs. `env` is copied. Errors, after which no job is running: KM_ERR_NOMEM. */
enum km_err km_jobs_start(const struct km_job_env *env, struct km_jobs **ret) KM_CHECKED;

/* Starts a round of km_job_check_restart now. Does not block. */
void km_jobs_check_restart(struct km_jobs *jobs);

/* Stops the jobs and frees them. Blocks, and needs the replica's event loop to keep running. Call
 * km_service_interrupt first, so that no job keeps waiting for an HSM. NULL is allowed. */
void km_jobs_stop(struct km_jobs *jobs);
