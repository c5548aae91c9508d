/* SPDX-License-Identifier: Apache-2.0
 *
 * Assembles one key server from its disk, peer links, replica, store, back end, audit log,
 * service, background jobs and listeners. Call all functions on the event loop thread.
 */
#pragma once

#include "common/config/conf.h"
#include "server/service/service.h"

#include <uv.h>

/* SIGALRM ends a shutdown after this time, which must exceed km_replica_stop's handover time. */
#define KM_SERVER_STOP_MAX_S 20

struct km_server;

/* Makes this process a network process: starts the monitor and, if `is_sandboxed`, gives up access
 * to the master key. Call it before km_server_start, and before the process has threads or an event
 * loop. Errors: KM_ERR_IO. */
enum km_err km_server_separate(const struct km_server_conf *conf, bool is_sandboxed,
                               struct km_error *error) KM_CHECKED;

/* Starts the server. `conf` is borrowed as long as the server exists. `is_first_start`: this
 * process has just initialized the data directory. `on_stopped` runs on the event loop once the
 * server has stopped and been freed, after km_server_stop or, with `is_failed`, after a fatal
 * error. Errors, after which nothing is left running: those of the server's parts. */
enum km_err km_server_start(const struct km_server_conf *conf, uv_loop_t *loop, bool is_first_start,
                            void (*on_stopped)(void *arg, bool is_failed), void *arg,
                            struct km_server **ret, struct km_error *error) KM_CHECKED;

/* Begins an orderly shutdown: stops accepting requests, finishes those in progress, and
 * transfers leadership. Returns at once. Further calls have no effect. */
void km_server_stop(struct km_server *server);

/* Uses renewed certificates, if there are any, for new connections (km_tls_reload). The server does
 * this itself every KM_TLS_RELOAD_MS. */
void km_server_reload_certificates(struct km_server *server);

/* Starts the periodic check that this server would work after a restart now. Does not block. */
void km_server_check_restart(struct km_server *server);
