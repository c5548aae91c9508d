/* SPDX-License-Identifier: Apache-2.0
 *
 * The state that the supervisor thread (supervisor.c) shares with the threads that send requests
 * (supervisor_request.c).
 */
#pragma once

#include "server/backend/pkcs11/parent/supervisor.h"
#include "server/backend/process/child_spawn.h"

#include <pthread.h>
#include <sys/queue.h>
#include <sys/types.h>

/* Requests to a process that has ended may still hold their channels when the next one starts. */
#define BUSY_MAX (2 * KM_HSM_SESSIONS_MAX)
/* A slower health check makes the HSM unavailable, unless other requests explain the delay. */
#define SLOW_MS 700
#define REQUEST_MS 2000 /* the timeout of an ordinary request */
#define SLICE_MS 250    /* a waiting request checks the HSM's state at this interval */
#define DEFERRED_MAX 4096

/* A channel whose reply is outstanding, but for which no thread is waiting. */
struct abandoned_request {
    struct km_ipc_channel channel;
    int64_t since_ms;
    unsigned timeout_ms;
};

struct running_generation {
    TAILQ_ENTRY(running_generation) link;
    int64_t start_ms;
};

struct km_supervisor {
    Kmh__Conf *conf;
    unsigned sessions;
    unsigned generate_timeout_s;
    unsigned failover_ms;
    bool has_limited_log;
    pthread_t thread;
    pthread_mutex_t lock; /* protects everything below */
    pthread_cond_t wake;  /* wakes the supervisor after a failure, or to stop */
    pthread_cond_t free;  /* a channel became idle, or the state changed */
    struct km_hsm_status status;
    Kmh__Reply *listing; /* of the mechanisms, or NULL */
    struct km_ipc_channel idle[KM_HSM_SESSIONS_MAX];
    size_t n_idle;
    int busy[BUSY_MAX]; /* borrowed descriptors; closed only under the lock */
    size_t n_busy;
    unsigned incarnation;    /* counts child processes; channels of older ones are closed */
    struct km_error failure; /* why the process must be replaced; empty if it need not */
    bool is_stopping;
    bool is_interrupted;
    bool wants_rescan;      /* km_hsm_rescan was called during this process */
    bool is_watched;        /* see km_hsm_watch */
    bool is_suspect;        /* a request has failed since the last thorough health check */
    struct km_store *store; /* borrowed, or NULL */

    TAILQ_HEAD(, running_generation) generating; /* the oldest first */
    int64_t unblocked_ms;                        /* when a slow key generation last ended */
    int64_t importing_ms;                        /* when a slow import was last seen to run */
    int64_t progress_ms;                         /* when a slow call was last seen to end, or 0 */
    struct km_ipc_channel progress;              /* see KM_HSM_PROGRESS_CHANNEL */
    struct abandoned_request abandoned[KM_HSM_SESSIONS_MAX];
    size_t n_abandoned;
    Kmh__Request *deferred[DEFERRED_MAX]; /* removals of keys that found the HSM busy */
    size_t n_deferred;

    /* Used only by the supervisor thread. */
    struct km_child child;
    struct km_ipc_channel control;
    uint64_t pin_stamp; /* of the PIN's file, before the child was started */
    bool did_log_in;    /* with the file in that state */
    bool is_listing_slow;
    int64_t checked_ms;  /* start of the last thorough health check, or search for a key set */
    unsigned relogin_ms; /* how long the next process may wait for a key set */
};

/* True if a key generation has been running for SLOW_MS. Requires the lock. */
bool km_supervisor_is_generating_slowly(const struct km_supervisor *supervisor);

/* True if the HSM has finished a slow call of a request in the last REQUEST_MS. It then works, and
 * other calls may be waiting in its queue. Requires the lock. */
bool km_supervisor_has_backlog(struct km_supervisor *supervisor);

/* Waits up to `timeout_ms` for a reply, which the caller releases. Errors: as km_ipc_receive. */
enum km_err km_supervisor_receive(struct km_ipc_channel *channel, unsigned timeout_ms,
                                  Kmh__Reply **ret);

/* Sends `request`, then as km_supervisor_receive. Errors: also those of km_ipc_send. */
enum km_err km_supervisor_exchange(struct km_ipc_channel *channel, const Kmh__Request *request,
                                   unsigned timeout_ms, Kmh__Reply **ret);

/* Copies the child's report into the status. NULL is allowed. Takes the lock. */
void km_supervisor_take_status(struct km_supervisor *supervisor, const Kmh__Status *from);

/* Makes abandoned channels usable again once their replies have come. Supervising thread only. */
void km_supervisor_recover_abandoned(struct km_supervisor *supervisor);

/* Sends deferred removals for up to about SLICE_MS. Supervising thread only. */
void km_supervisor_send_deferred(struct km_supervisor *supervisor);
