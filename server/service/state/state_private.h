/* SPDX-License-Identifier: Apache-2.0
 *
 * The state of the service, which requests and background jobs share. No file outside
 * server/service and server/jobs includes this header.
 */
#pragma once

#include "common/util/sha256.h"
#include "server/audit/audit.h"
#include "server/auth/pin_lock.h"
#include "server/auth/ticket_cache.h"
#include "common/object/metadata_cache.h"
#include "server/service/state/master_keys.h"
#include "server/service/state/slowness.h"
#include "server/service/state/state.h"
#include "server/store/store_certificate.h"
#include "server/util/rate_counters.h"

#include <pthread.h>
#include <stdatomic.h>
#include <sys/queue.h>

KM_DEFINE_CLEANUP(km_object_unrefp, const struct km_object, km_object_unref)

#define KM_RECENT_READS_MAX 256

/* The slow calls that their clients poll; see progress.h. */
struct km_progress {
    pthread_mutex_t lock; /* protects `calls`, and each call's `polled_ms` */
    LIST_HEAD(, km_call) calls;
    atomic_bool is_canceled; /* all current and future ones, for shutdown */
};

/* The state of HSM key set rotation, as its background job last reported it. */
struct km_keyset_report {
    unsigned n_peers_up;              /* other servers whose HSMs work */
    unsigned n_peers_down;            /* other servers whose HSMs do not, or that did not answer */
    unsigned n_hsms_up;               /* as in kmw.HsmStatus */
    unsigned n_hsms_needed;           /* likewise */
    uint64_t n_records_left;          /* records under an older key set */
    char warning[KM_ERROR_CAUSE_MAX]; /* a mismatch between key sets; may be empty */
};

/* A read of the audit log that was recorded in it. */
struct km_recent_read {
    uint8_t hash[KM_SHA256_LEN];
    int64_t until_ms;
};

/* The request of a machine that waits for the key sets, and the grant for it; see kmw.HsmRelay. */
struct km_hsm_mail {
    char server[KM_NAME_MAX + 1];
    int64_t asked_ms; /* of km_now_ms, when that machine last asked */
    ProtobufCBinaryData request;
    ProtobufCBinaryData grant;
};
#define KM_HSM_MAIL_MAX 16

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
    struct km_pin_locks *pin_locks;
    struct km_ticket_cache *ticket_cache;
    struct km_metadata_cache *metadata_cache;
    struct km_executor *executor;
    struct km_progress progress;
    struct km_usage *usage;
    struct km_rate_counters *rate_counters; /* of rate limits and alert rules */
    struct km_alert_queue *alert_queue;
    struct km_statistics *statistics;
    struct km_issuer_keys *issuer_keys;
    struct km_fair_share *hsm_sessions;   /* see km_hsm_session_acquire */
    struct km_fair_share *large_reads;    /* see km_call_charge_decoding */
    struct km_fair_share *uncommitted;    /* bytes of changes that are being replicated */
    struct km_peer_checker *peer_checker; /* NULL: it has neither certificate nor HSM */

    atomic_bool is_backend_up;
    struct km_slowness slowness;
    atomic_ullong n_rate_limited;

    /* Unix times; see km_service_set_certificates. */
    atomic_llong certificate_start_s;
    atomic_llong certificate_end_s;
    atomic_llong ca_start_s;
    atomic_llong ca_end_s;

    atomic_ullong n_keys_near_retirement; /* 0 unless this server is the leader */
    atomic_llong scraped_until_ms;        /* km_now_ms; see km_service_is_scraped */

    pthread_mutex_t policies_lock;
    struct km_policies *policies; /* see policy_cache.h; NULL until the first use */

    pthread_mutex_t lock; /* protects all below */
    struct km_certificate_expiry key_certificates;
    struct km_identity expiring; /* see km_service_note_expiring; zeros for none */
    struct km_recent_read recent_reads[KM_RECENT_READS_MAX]; /* a ring */
    size_t next_recent_read;
    struct km_keyset_report keyset_report;
    struct km_hsm_mail hsm_mail[KM_HSM_MAIL_MAX]; /* owns the bytes */
    void (*wake_keyset_job)(void *arg);           /* does not block; NULL: there is no such job */
    void *wake_keyset_job_arg;
};
