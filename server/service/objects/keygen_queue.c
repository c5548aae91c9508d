/* SPDX-License-Identifier: Apache-2.0
 *
 * Lets slow key generations into the HSM one at a time. A kind of key is slow unless its last
 * generation was quick. The first call in the queue announces itself in this server's status, and
 * then reads that of the others, so if two servers start together, at least one sees the other.
 * This affects only availability, never the safety of a key. Runs on threads that may block.
 */
#define _GNU_SOURCE /* pthread_cond_clockwait */
#include "server/service/objects/keygen_queue.h"

#include "common/util/clock.h"
#include "common/util/random_id.h"
#include "server/backend/router.h"
#include "common/object/pubkey.h"
#include "server/service/call/progress.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define QUICK_MS 500
#define POLL_MS 100
#define KINDS_MAX 64

struct kind {
    const struct km_mech *mech; /* NULL: unused entry */
    const struct km_param_set *param_set;
    bool is_quick;
};

struct waiter {
    TAILQ_ENTRY(waiter) link;
    const struct km_call *call;
};

/* A process has at most one HSM. */
static struct {
    pthread_mutex_t lock;
    pthread_cond_t changed;
    TAILQ_HEAD(, waiter) waiters;
    const struct km_call *owner; /* the call that may generate now; NULL: none */
    int64_t owned_ms;            /* when it became the owner */
    char last_identity[KM_IDENTITY_MAX];
    atomic_bool is_announced;
    struct kind kinds[KINDS_MAX];
} queue = {
    .lock = PTHREAD_MUTEX_INITIALIZER,
    .changed = PTHREAD_COND_INITIALIZER,
    .waiters = TAILQ_HEAD_INITIALIZER(queue.waiters),
};

static bool uses_hsm(const struct km_call *call)
{
    return call->parsed.mech->scheme != KM_MS_PBKDF2 &&
           strcmp(call->prepared.drafts[call->prepared.n_drafts - 1]->backend, "hsm") == 0;
}

/* The caller holds the lock. Returns NULL if the table is full, or for RSA, whose generation
 * time is random. */
static struct kind *kind_of(const struct km_call *call)
{
    const struct km_param_set *param_set = km_metadata_param_set(call->prepared.drafts[0]);

    if (call->parsed.mech->key_type == CKK_RSA)
        return NULL;

    for (struct kind *kind = queue.kinds; kind < queue.kinds + KINDS_MAX; kind++) {
        if (!kind->mech)
            *kind = (struct kind){.mech = call->parsed.mech, .param_set = param_set};
        if (kind->mech == call->parsed.mech && kind->param_set == param_set)
            return kind;
    }

    return NULL;
}

/* The caller holds the lock. An identity does not get two turns in a row while another is
 * waiting. */
static const struct waiter *next_waiter(void)
{
    for (const struct waiter *waiter = TAILQ_FIRST(&queue.waiters); waiter;
         waiter = TAILQ_NEXT(waiter, link))
        if (strcmp(waiter->call->identity->uri, queue.last_identity) != 0)
            return waiter;

    return TAILQ_FIRST(&queue.waiters);
}

enum turn { TURN_PENDING, TURN_TAKEN, TURN_NOT_NEEDED, TURN_TIMED_OUT };

static enum turn await_turn(struct km_call *call)
{
    struct waiter self = {.call = call};
    enum turn turn = TURN_PENDING;

    pthread_mutex_lock(&queue.lock);
    const struct kind *kind = kind_of(call);
    TAILQ_INSERT_TAIL(&queue.waiters, &self, link);

    while (turn == TURN_PENDING) {
        struct timespec until = km_clock_after(CLOCK_MONOTONIC, POLL_MS);

        if (kind && kind->is_quick)
            turn = TURN_NOT_NEEDED;
        else if (!km_call_may_wait(call))
            turn = TURN_TIMED_OUT;
        else if (!queue.owner && next_waiter() == &self)
            turn = TURN_TAKEN;
        else
            pthread_cond_clockwait(&queue.changed, &queue.lock, CLOCK_MONOTONIC, &until);
    }

    if (turn == TURN_TAKEN) {
        queue.owner = call;
        queue.owned_ms = km_now_ms();
        strcpy(queue.last_identity, call->identity->uri);
    }

    TAILQ_REMOVE(&queue.waiters, &self, link);
    pthread_mutex_unlock(&queue.lock);
    return turn;
}

/* Enough HSMs must stay free to serve other applications and to check the new keys. */
static bool await_other_servers(struct km_call *call)
{
    unsigned n_needed = MAX(call->service->conf.min_hsms, 2) - 1; /* other HSMs; at least one */

    do {
        queue.is_announced = true;
        struct km_peer_hsm_load load =
            km_peer_check_load(call->service->peer_checker, km_now_ms() - queue.owned_ms);
        if (load.n_generating == 0 || load.n_free >= n_needed)
            return true;

        queue.is_announced = false;
        usleep(1000 * (POLL_MS + (unsigned)km_random_id() % (2 * POLL_MS)));
    } while (km_call_may_wait(call));

    return false;
}

enum km_flow km_keygen_enter(struct km_call *call)
{
    if (!uses_hsm(call) || !km_router_has_hsm(call->service->backend))
        return KM_FLOW_CONTINUE;

    enum turn turn = await_turn(call);
    if (turn == TURN_NOT_NEEDED || (turn == TURN_TAKEN && await_other_servers(call)))
        return KM_FLOW_CONTINUE;

    return km_call_busy(call, "the HSMs are generating other keys; try again later");
}

void km_keygen_record(struct km_call *call, int64_t duration_ms)
{
    if (!uses_hsm(call))
        return;

    pthread_mutex_lock(&queue.lock);
    struct kind *kind = kind_of(call);
    if (kind)
        kind->is_quick = duration_ms < QUICK_MS;
    pthread_mutex_unlock(&queue.lock);
}

void km_keygen_leave(struct km_call *call)
{
    pthread_mutex_lock(&queue.lock);
    if (queue.owner == call) {
        queue.owner = NULL;
        queue.is_announced = false;
        pthread_cond_broadcast(&queue.changed);
    }

    pthread_mutex_unlock(&queue.lock);
}

void km_keygen_report(Kmw__HsmStatus *out)
{
    pthread_mutex_lock(&queue.lock);
    out->is_generating = queue.is_announced;
    if (queue.owner && !out->is_generating)
        out->generation_wait_ms = (uint32_t)(km_now_ms() - queue.owned_ms);
    pthread_mutex_unlock(&queue.lock);
}
