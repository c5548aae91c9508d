/* SPDX-License-Identifier: Apache-2.0
 *
 * The service answers requests. pipeline.c has the route that each one takes, dispatch.def the
 * operations.
 */
#ifndef KM_SERVICE_SERVICE_H
#define KM_SERVICE_SERVICE_H

#include "common/util/identity.h"
#include "server/backend/backend.h"
#include "server/net/client_listener.h"
#include "server/raft/replica.h"
#include "server/service/peer_hsm_check.h"

#define KM_SERVICE_REASON_MAX 200

struct km_service;
struct km_audit;
struct km_access;
struct km_labels;

struct km_service_conf {
    const char *cluster;
    uint64_t server_id;
    const char *server_name;        /* as in its certificate; NULL: it has none */
    const char *master_keys[2];     /* master_key and next_master_key of server.conf; NULL: none */
    const char *model;              /* of every token: "keymoot", or "DEV" */
    unsigned workers;               /* threads for slow uses */
    unsigned blocking_workers;      /* threads that wait for the log: 64 */
    unsigned hsm_threads;           /* threads for operations with HSM keys; 0 without an HSM */
    unsigned keygen_threads;        /* threads for slow key generation; 0: as many as `workers` */
    unsigned queue_max;             /* waiting requests before BUSY: 4096 */
    unsigned request_deadline_ms;   /* 5000 */
    unsigned login_max_age_ms;      /* tickets: 12 h */
    unsigned erase_period_ms;       /* as in km_replica_conf */
    const char *data_dir;           /* for km_old_log_remove; may be NULL */
    const struct km_labels *levels; /* how strictly tokens keep keys apart; NULL: the default */
    const struct km_labels
        *homes; /* enum km_home of each token's new keys; NULL: KM_HOME_BUILTIN */
    /* for a server with an HSM: */
    unsigned prove; /* on how many HSMs, this one included, a new key must work before it exists */
    const char *hsm_mode;                     /* "wrap", "native": for the status */
    struct km_server_credentials credentials; /* as whom it asks the others */
};

enum km_err km_service_new(const struct km_service_conf *conf, struct km_store *store,
                           struct km_replica *replica, struct km_backend *backend,
                           struct km_audit *audit, const struct km_access *access,
                           struct km_service **ret) KM_CHECKED;
/* Waits for requests in work. */
void km_service_free(struct km_service *service);

/* A km_client_handler with a struct km_service as `arg`. */
void km_service_on_request(void *service, struct km_client_request *request,
                           const struct km_identity *identity, const uint8_t *data, size_t len);

/* Whether programs can use keys here now; `ret_reason`: "ok", or why they are sent to other
 * servers. Any thread. */
bool km_service_is_healthy(struct km_service *service, char ret_reason[KM_SERVICE_REASON_MAX]);

/* How often an operation was asked for since the start, by what came of it: it was done; it was
 * refused, with an error for the program; or the client had to ask again, here or elsewhere. */
struct km_request_counts {
    const char *operation; /* as in the audit log */
    uint64_t done, refused, asked_again;
};
/* The `i`-th operation; false: there are no more. Any thread. */
bool km_service_request_counts(const struct km_service *service, unsigned i,
                               struct km_request_counts *ret);

/* km_service_on_request without a network, for the loop tests: decodes, runs, and returns the
 * packed reply (malloc'ed). Blocks. */
void km_service_call(struct km_service *service, const struct km_identity *identity,
                     const uint8_t *data, size_t len, uint8_t **ret, size_t *ret_len);

#endif
