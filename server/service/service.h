/* SPDX-License-Identifier: Apache-2.0
 *
 * The service processes client requests. pipeline.c describes the stages that each request passes
 * through, and dispatch.def lists the operations.
 */
#ifndef KM_SERVICE_SERVICE_H
#define KM_SERVICE_SERVICE_H

#include "common/util/identity.h"
#include "server/backend/backend.h"
#include "server/net/client_listener.h"
#include "server/raft/replica.h"
#include "server/service/peer_hsm_check.h"
#include "server/service/policy_cache.h"
#include "server/util/samples.h"

struct km_service;
struct km_audit;

/* All pointers are borrowed as long as the service exists. */
struct km_service_conf {
    const char *cluster;
    uint64_t server_id;
    const char *server_name;    /* as in the server's certificate; NULL: it has none */
    const char *master_keys[2]; /* master_key and next_master_key of server.conf; NULL: none */
    const char *model;          /* CK_TOKEN_INFO.model of every token: "keymoot" or "DEV" */

    unsigned workers;          /* threads for slow cryptography */
    unsigned blocking_workers; /* threads for requests that wait for the log or other servers */
    unsigned hsm_threads;      /* threads for operations with HSM keys; 0 without an HSM */
    unsigned keygen_threads;   /* threads for slow key generation; 0: as many as `workers` */
    unsigned queue_max;        /* queued and running requests, before the reply is BUSY */
    unsigned request_timeout_ms;

    /* Adds the metrics that the service does not keep itself; may be NULL. Any thread. */
    void (*collect_metrics)(void *arg, struct km_samples *samples);
    void *collect_metrics_arg;

    /* For a server with an HSM: */
    unsigned min_hsms;    /* HSMs, including this one, on which a new key must work */
    const char *hsm_mode; /* "wrap" or "native" */
    struct km_server_credentials credentials; /* for requests to other servers */
};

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

/* The functions for struct km_client_listener_conf; `service` is a struct km_service. */
enum km_err km_service_check_issuer(void *service, X509 *cert);
bool km_service_is_revoked(void *service, const struct km_identity *identity);

/* Processes one request on the calling thread, without a network. The caller frees the encoded
 * reply `*ret`, which is NULL when out of memory. Blocks. */
void km_service_call(struct km_service *service, const struct km_identity *identity,
                     const uint8_t *data, size_t len, uint8_t **ret, size_t *ret_len);

/* Adds all metrics of this server to `samples`. Any thread. */
void km_service_collect_metrics(struct km_service *service, struct km_samples *samples);

/* Returns how many requests the policy's rate limits have refused. Any thread. */
uint64_t km_service_rate_limited(const struct km_service *service);

/* --- for background jobs; any thread --- */

/* Returns a reference to the policy in force, or NULL if it cannot be loaded. The caller releases
 * it with km_active_policy_unref. */
const struct km_active_policy *km_service_policy(const struct km_service *service);

/* Processes `request`, which contains no secret, as KM_SYSTEM_IDENTITY. A change needs no number.
 * Returns the reply, which the caller frees, or NULL when out of memory. Blocks. */
Kmw__Reply *km_service_call_as_system(struct km_service *service, Kmw__Request *request);

/* As km_service_call_as_system, for an authenticated `identity`. */
Kmw__Reply *km_service_call_as(struct km_service *service, const struct km_identity *identity,
                               Kmw__Request *request);

/* Returns the service's master keys, borrowed. */
struct km_master_keys *km_service_master_keys(const struct km_service *service);

/* Returns the service's peer checker, borrowed. Never NULL on a server with an HSM. */
struct km_peer_checker *km_service_peer_checker(const struct km_service *service);

/* Writes the certificates that this server has seen for the first time to the log. Blocks. */
void km_service_record_sightings(struct km_service *service);

/* Returns the service's key set status, borrowed. */
struct km_keyset_status *km_service_keyset_status(const struct km_service *service);

/* Returns the service's alert queue, borrowed. */
struct km_alert_queue *km_service_alert_queue(const struct km_service *service);

/* Returns the service's statistics, borrowed. */
struct km_statistics *km_service_statistics(const struct km_service *service);

/* Makes the back end wipe its cached key for an object that has left the store. */
void km_service_evict_key(struct km_service *service, const struct km_object *object);

#endif
