/* SPDX-License-Identifier: Apache-2.0
 *
 * Blocking wrappers around the replica's asynchronous requests, for worker threads. They must
 * not be called on the event loop.
 *
 * The worker and the callback share a waiter. Whichever finishes last frees it, so a timeout
 * leaks nothing.
 */
#include "server/raft/replica_private.h"

#include "common/util/clock.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/util/thread.h"

#include <errno.h>
#include <stdlib.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#define CONTACT_WAIT_MS 5000 /* members hear from each other every second */
#define CONTACT_POLL_MS 20

struct waiter {
    pthread_mutex_t lock;
    pthread_cond_t cond;
    bool is_done;
    bool is_abandoned;
    enum km_err err;
    uint64_t index;
    Kml__Result *result;
};

static struct waiter *waiter_new(void)
{
    struct waiter *waiter = calloc(1, sizeof(*waiter));

    if (!waiter)
        return NULL;

    pthread_mutex_init(&waiter->lock, NULL);
    km_cond_init_monotonic(&waiter->cond);
    return waiter;
}

static void waiter_free(struct waiter *waiter)
{
    kml__result__free_unpacked(waiter->result, NULL);
    pthread_cond_destroy(&waiter->cond);
    pthread_mutex_destroy(&waiter->lock);
    free(waiter);
}

static void on_done(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct waiter *waiter = arg;

    pthread_mutex_lock(&waiter->lock);
    waiter->err = err;
    waiter->index = index;
    if (result && !waiter->is_abandoned) {
        waiter->result = km_message_dup(&result->base);
        if (!waiter->result)
            waiter->err = KM_ERR_UNDECIDED;
    }

    waiter->is_done = true;
    bool is_abandoned = waiter->is_abandoned;
    pthread_cond_signal(&waiter->cond);
    pthread_mutex_unlock(&waiter->lock);
    if (is_abandoned)
        waiter_free(waiter);
}

/* Waits for the callback and frees `waiter`. On a timeout it returns `timeout_err`, and the
 * callback frees the waiter later. */
static enum km_err wait_for(struct waiter *waiter, unsigned deadline_ms, enum km_err timeout_err,
                            uint64_t *ret_index, Kml__Result **ret)
{
    struct timespec end = km_clock_after(CLOCK_MONOTONIC, deadline_ms);
    int rc = 0;

    pthread_mutex_lock(&waiter->lock);
    while (!waiter->is_done && rc != ETIMEDOUT)
        rc = pthread_cond_timedwait(&waiter->cond, &waiter->lock, &end);
    if (!waiter->is_done) {
        waiter->is_abandoned = true;
        pthread_mutex_unlock(&waiter->lock);
        return timeout_err;
    }

    pthread_mutex_unlock(&waiter->lock);

    enum km_err err = waiter->err;
    if (err == KM_OK && ret_index)
        *ret_index = waiter->index;
    if (err == KM_OK && ret)
        *ret = KM_TAKE(waiter->result);

    waiter_free(waiter);
    return err;
}

enum km_err km_replica_change(struct km_replica *replica, Kml__Command *command,
                              unsigned deadline_ms, uint64_t *ret_index, Kml__Result **ret)
{
    struct waiter *waiter = waiter_new();

    if (!waiter) {
        kml__command__free_unpacked(command, NULL);
        return KM_ERR_NOMEM;
    }

    km_replica_propose(replica, command, on_done, waiter);
    return wait_for(waiter, deadline_ms, KM_ERR_UNDECIDED, ret_index, ret);
}

/* Starts a request that has no arguments and no result, and waits for it. */
static enum km_err start_and_wait(struct km_replica *replica, unsigned deadline_ms,
                                  void (*start)(struct km_replica *, km_propose_cb, void *))
{
    struct waiter *waiter = waiter_new();

    if (!waiter)
        return KM_ERR_NOMEM;

    start(replica, on_done, waiter);
    return wait_for(waiter, deadline_ms, KM_ERR_TIMEOUT, NULL, NULL);
}

enum km_err km_replica_sync(struct km_replica *replica, unsigned deadline_ms)
{
    return start_and_wait(replica, deadline_ms, km_replica_read);
}

enum km_err km_replica_sync_strict(struct km_replica *replica, unsigned deadline_ms)
{
    return start_and_wait(replica, deadline_ms, km_replica_confirm);
}

enum km_err km_replica_await_revocations(struct km_replica *replica, unsigned deadline_ms)
{
    return start_and_wait(replica, deadline_ms, km_replica_propose_lease_wait);
}

/* True if the member `id` can gain or lose its vote: a majority of the resulting voters, including
 * any new one, has been heard after `since_us`. Unknown ids and the only voter pass, because the
 * leader has better errors for them. */
static bool keeps_quorum(struct km_replica *replica, uint64_t id, bool will_vote, uint64_t since_us)
{
    struct km_replica_status status;
    struct km_member members[KM_REPLICA_MEMBERS_MAX];
    bool is_change = false;
    size_t n_voters = 0;
    size_t n_heard = 0;

    km_replica_status(replica, &status, members, KM_REPLICA_MEMBERS_MAX);
    for (const struct km_member *member = members; member < members + status.n_members; member++) {
        bool is_voter = member->role == RAFT_VOTER;
        bool is_heard = member->is_up && member->heard_us > since_us;

        if (member->id == id && is_voter != will_vote) {
            if (will_vote && !is_heard)
                return false;
            is_voter = will_vote;
            is_change = true;
        }

        n_voters += is_voter;
        n_heard += is_voter && is_heard;
    }

    return !is_change || n_voters == 0 || 2 * n_heard > n_voters;
}

/* A server that has just failed still counts as up, so this waits for new messages. */
enum km_err km_replica_await_quorum(struct km_replica *replica, uint64_t id, bool will_vote,
                                    unsigned deadline_ms)
{
    const int64_t start_ms = km_boot_ms() + 1; /* rounded up */

    while (!keeps_quorum(replica, id, will_vote, 1000 * (uint64_t)start_ms)) {
        if (km_boot_ms() - start_ms >= MIN(deadline_ms, CONTACT_WAIT_MS))
            return KM_ERR_QUORUM;
        usleep(1000 * CONTACT_POLL_MS);
    }

    return KM_OK;
}

static enum km_err change_member(struct km_replica *replica, enum km_member_operation operation,
                                 uint64_t id, const char *address, unsigned deadline_ms)
{
    if (id == 0)
        return KM_ERR_ARG;

    struct waiter *waiter = waiter_new();
    if (!waiter)
        return KM_ERR_NOMEM;

    km_member_change(replica, operation, id, address, deadline_ms, on_done, waiter);
    return wait_for(waiter, deadline_ms, KM_ERR_TIMEOUT, NULL, NULL);
}

enum km_err km_replica_add(struct km_replica *replica, const struct km_member *member,
                           unsigned deadline_ms)
{
    char packed[KM_MEMBER_PACKED_MAX];

    KM_TRY(km_member_pack(member, packed));

    return change_member(replica,
                         member->role == RAFT_STANDBY ? KM_MEMBER_ADD_STANDBY : KM_MEMBER_ADD,
                         member->id, packed, deadline_ms);
}

enum km_err km_replica_assign(struct km_replica *replica, uint64_t id, int role,
                              unsigned deadline_ms)
{
    return change_member(replica, role == RAFT_VOTER ? KM_MEMBER_PROMOTE : KM_MEMBER_DEMOTE, id, "",
                         deadline_ms);
}

enum km_err km_replica_remove(struct km_replica *replica, uint64_t id, unsigned deadline_ms)
{
    return change_member(replica, KM_MEMBER_REMOVE, id, "", deadline_ms);
}

enum km_err km_replica_transfer(struct km_replica *replica, uint64_t id, unsigned deadline_ms)
{
    return change_member(replica, KM_MEMBER_LEAD, id, "", deadline_ms);
}
