/* SPDX-License-Identifier: Apache-2.0
 *
 * The service processes client requests. pipeline.c describes the stages that each request passes
 * through, and dispatch.def lists the operations.
 */
#pragma once

#include "common/util/identity.h"
#include "server/net/client_listener.h"
#include "server/service/state/state.h"

/* Creates a service and starts its thread pools. `conf` is copied; the other arguments are borrowed
 * until km_service_free. Errors: KM_ERR_NOMEM. */
enum km_err km_service_new(const struct km_service_conf *conf, struct km_store *store,
                           struct km_replica *replica, struct km_backend *backend,
                           struct km_audit *audit, struct km_service **ret) KM_CHECKED;

/* Prepares for shutdown: cancels slow requests, and shortens every wait for the HSM from now on.
 * Does not block. NULL is allowed. */
void km_service_interrupt(struct km_service *service);

/* Interrupts the service, waits for the requests in progress, and frees it. Background jobs must
 * have stopped. NULL is allowed. */
void km_service_free(struct km_service *service);

/* The client listener's request handler; `service` is a struct km_service. Replies exactly once,
 * either before it returns or later from a pool thread. Does not block. */
void km_service_on_request(void *service, struct km_client_request *request,
                           const struct km_identity *identity, const uint8_t *data, size_t len);

/* --- for background jobs; any thread --- */

/* Processes `request`, which contains no secret, as KM_SYSTEM_IDENTITY. A change needs no number.
 * Returns the reply, which the caller frees, or NULL when out of memory. Blocks. */
Kmw__Reply *km_service_call_as_system(struct km_service *service, Kmw__Request *request);

/* As km_service_call_as_system, for an authenticated `identity`. */
Kmw__Reply *km_service_call_as(struct km_service *service, const struct km_identity *identity,
                               Kmw__Request *request);
