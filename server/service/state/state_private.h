/* SPDX-License-Identifier: Apache-2.0
 *
 * The state of the service. No file outside server/service includes this header.
 */
#ifndef KM_SERVICE_STATE_STATE_PRIVATE_H
#define KM_SERVICE_STATE_STATE_PRIVATE_H

#include "server/audit/audit.h"
#include "server/auth/pin_lock.h"
#include "server/auth/ticket_cache.h"
#include "server/object/metadata_cache.h"
#include "server/service/state/master_keys.h"
#include "server/service/state/state.h"
#include "server/store/store_certificate.h"
#include "server/util/rate_counters.h"

#include <pthread.h>
#include <stdatomic.h>

KM_DEFINE_CLEANUP(km_object_unrefp, const struct km_object, km_object_unref)

/* Constant after km_service_new, except for the atomic and the locked fields. */
struct km_service {
    struct km_service_conf conf;
    unsigned concurrency; /* for Reply.concurrency: the number of network threads */

    /* Borrowed: */
    struct km_store *store;
    struct km_replica *replica;
    struct km_backend *backend;
    struct km_audit *audit;

    /* Owned: */
    struct km_master_keys *master_keys;
    struct km_policy_cache *policy_cache;
    struct km_pin_locks *pin_locks;
    struct km_ticket_cache *ticket_cache;
    struct km_metadata_cache *metadata_cache;
    struct km_executor *executor;
    struct km_progress *progress;
    struct km_usage *usage;
    struct km_recent_reads *recent_reads;
    struct km_keygen_queue *keygen_queue;
    struct km_keyset_status *keyset_status;
    struct km_rate_counters *rate_counters; /* of rate limits and alert rules */
    struct km_alert_queue *alert_queue;
    struct km_statistics *statistics;
    struct km_fair_share *hsm_sessions;   /* see km_hsm_session_acquire */
    struct km_fair_share *large_reads;    /* see km_call_charge_decoding */
    struct km_fair_share *uncommitted;    /* bytes of changes that are being replicated */
    struct km_peer_checker *peer_checker; /* NULL: the service has no certificate */

    atomic_bool is_backend_up;
    atomic_ullong n_rate_limited;

    /* Unix times; see km_service_set_certificates. */
    atomic_llong certificate_start_s;
    atomic_llong certificate_end_s;
    atomic_llong ca_start_s;
    atomic_llong ca_end_s;

    pthread_mutex_t key_certificates_lock;
    struct km_certificate_expiry key_certificates;
};

#endif
