/* SPDX-License-Identifier: Apache-2.0
 *
 * The configuration of the service, its health, and the parts of its state that others use. Any
 * thread.
 */
#pragma once

#include "common/net/samples.h"
#include "common/util/error.h"
#include "server/backend/backend.h"
#include "server/raft/replica.h"
#include "server/service/state/peer_hsm_check.h"
#include "server/service/state/policy_cache.h"
#include <stdbool.h>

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
    const char *http_address; /* as in server.conf; NULL: none */
    const char *data_dir;     /* has that port's certificate */
    const char *conf_path;    /* of server.conf; may be NULL */

    bool is_hsm_for_master_key; /* [hsm] has mode = master-key, so there is no HSM back end */

    /* For a server with an HSM back end: */
    unsigned min_hsms;    /* HSMs, including this one, on which a new key must work */
    bool refuses_sharing; /* as in km_hsm_rule */
    bool hsm_replicates;  /* as in kmw.HsmStatus */
    const char *hsm_mode; /* "wrap" or "native" */
    struct km_server_credentials credentials; /* for requests to other servers */
};

/* This server's view of the cluster. */
struct km_members {
    struct km_replica_status status;
    struct km_member list[KM_REPLICA_MEMBERS_MAX]; /* has status.n_members */
};

/* Returns the member with this id (borrowed), or NULL. */
const struct km_member *km_members_find(const struct km_members *members, uint64_t id);

/* Returns the number of voters. */
unsigned km_members_voters(const struct km_members *members);

/* Returns a reference to the policy in force, or NULL if it cannot be loaded. The caller releases
 * it with km_policies_unref. */
const struct km_policies *km_service_policies(struct km_service *service);

/* Returns how many requests the policy's rate limits have refused. Any thread. */
uint64_t km_service_rate_limited(const struct km_service *service);

/* Returns the service's alert queue, borrowed. */
struct km_alert_queue *km_service_alert_queue(const struct km_service *service);

/* Adds the metrics of the policy's issuers. */
void km_service_collect_issuers(struct km_service *service, struct km_samples *out);

/* Makes the back end wipe its cached key for an object that has left the store. */
void km_service_evict_key(struct km_service *service, const struct km_object *object);

/* Decodes the metadata of a stored object. The caller frees it. NULL: out of memory. */
Kml__Metadata *km_stored_metadata(const struct km_object *object);

/* True if the store has an object with this id. */
bool km_service_has_object(const struct km_service *service, const uint8_t id[KM_ID_LEN]);

/* km_store_is_revoked as a km_is_revoked_fn. */
bool km_service_is_key_revoked(void *store, const char *who, const uint8_t *key);

/* Proposes a command on the server's own behalf, without an audit record, and waits up to
 * `timeout_ms`. The caller frees `*ret` with kml__result__free_unpacked. Errors: as
 * km_replica_change. */
enum km_err km_service_propose(struct km_service *service, Kml__Command *command,
                               unsigned timeout_ms, Kml__Result **ret) KM_CHECKED;

/* True if applications can use all keys on this server now. Otherwise `error`, which may be NULL,
 * gets the reason. This is what /health and `keymoot cluster status` report. */
bool km_service_is_healthy(struct km_service *service, struct km_error *error);

/* As km_service_is_healthy, but ignores the lease, the audit log and the HSM: checks only the
 * master key, the clock and the built-in back end. */
bool km_service_is_operational(struct km_service *service, struct km_error *error);
