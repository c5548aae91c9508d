/* SPDX-License-Identifier: Apache-2.0
 *
 * The state that the supervising thread (keeper.c) shares with the calling threads (keeper_call.c).
 */
#ifndef KM_BACKEND_PKCS11_PARENT_SUPERVISOR_PRIVATE_H
#define KM_BACKEND_PKCS11_PARENT_SUPERVISOR_PRIVATE_H

#include "server/backend/pkcs11/ipc/async_queue.h"
#include "server/backend/pkcs11/ipc/channel.h"

#include <pthread.h>
#include <sys/queue.h>
#include <sys/types.h>

#define BUSY_MAX                                                                                  \
    (2 * KM_HSM_SESSIONS_MAX) /* calls to a process that has just ended may still be on their way \
                                 back */
#define SLOW_MS                                                                               \
    700 /* an answer that takes longer takes the server out of key use; with PROBE_MS below a \
           second */
#define CALL_MS 2000
#define SLICE_MS 250 /* between two looks at the state while a call waits */
#define DEFERRED_MAX 4096

struct offer {
    CK_MECHANISM_TYPE type;
    CK_MECHANISM_INFO info;
};

/* A channel whose caller has left because a key generation blocks the HSM. Its reply is still due.
 */
struct abandoned_call {
    struct km_talk talk;
    unsigned timeout_ms;
};

struct running_generation {
    TAILQ_ENTRY(running_generation) link;
    int64_t start_ms;
};

struct km_keeper {
    struct km_hsm_conf conf;
    Kmh__Conf *copy; /* holds what `conf` points to */
    pthread_t thread;
    pthread_mutex_t lock; /* of everything below */
    pthread_cond_t wake;  /* the keeper: something is wrong, or it has to stop */
    pthread_cond_t free;  /* callers: a session is free, or the state changed */
    struct km_hsm_status status;
    struct offer *offers;
    size_t n_offers;
    struct km_talk idle[KM_HSM_SESSIONS_MAX];
    size_t n_idle;
    int busy[BUSY_MAX]; /* descriptors that callers have now; closed under the lock only */
    size_t n_busy;
    unsigned generation; /* of child processes: what belongs to an older one is closed */
    char trouble[KM_HSM_MESSAGE_MAX]; /* why the process has to be replaced; empty: it has not */
    bool stops;
    bool is_interrupted;

    TAILQ_HEAD(, running_generation) generating; /* the oldest first */
    int64_t unblocked_ms;                        /* when a slow key generation last ended */
    struct abandoned_call abandoned[KM_HSM_SESSIONS_MAX];
    size_t n_abandoned;
    Kmh__Call *deferred[DEFERRED_MAX]; /* removals of keys that found the HSM busy */
    size_t n_deferred;

    pid_t pid; /* 0: none; reaped under the lock, so that it is nobody else's */

    /* the keeper's thread only */
    struct km_talk control;
    bool did_log_in;
    bool has_slow_offers;

    struct km_post *post;
};

/* With the lock. True if a key generation has been running for SLOW_MS. */
bool km_keeper_is_generating_slowly(const struct km_keeper *keeper);

/* Waits up to `timeout_ms` for a reply, which the caller releases. Errors: as km_talk_receive. */
enum km_err km_keeper_receive(struct km_talk *talk, unsigned timeout_ms, Kmh__Answer **ret);

/* Sends `call`, then as km_keeper_receive. Errors: also those of km_talk_send. */
enum km_err km_keeper_ask(struct km_talk *talk, const Kmh__Call *call, unsigned timeout_ms,
                          Kmh__Answer **ret);

/* Copies the child's report into the status. NULL is allowed. Takes the lock. */
void km_keeper_take_status(struct km_keeper *keeper, const Kmh__Status *from);

/* Makes abandoned channels usable again once their replies have come. Supervising thread only. */
void km_keeper_recover_abandoned(struct km_keeper *keeper);

/* Sends the deferred removals, as far as the HSM accepts them. Supervising thread only. */
void km_keeper_send_deferred(struct km_keeper *keeper);

/* The `heard` callback of km_post_new; `arg` is the km_keeper. */
void km_keeper_on_heard(void *arg, const struct km_letter *letter, enum km_err err,
                        Kmh__Answer *answer);

/* The `tick` callback of km_post_new; `arg` is the km_keeper. */
bool km_keeper_on_tick(void *arg, bool is_late);

#endif
