/* SPDX-License-Identifier: Apache-2.0
 *
 * Tracks slow calls and answers Progress requests. A call is abandoned no later than its client
 * gives up on this server. It is never revived, because polls that were queued while the server
 * was stalled do not show that the client is still waiting. Any thread.
 */
#include "server/service/call/progress.h"

#include "common/client/client.h"
#include "common/util/clock.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"

#include <pthread.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define SILENCE_MAX_MS 60000 /* upper bound on the time between two polls */
#define SLOW_PREPARATION_MS 1000
#define RETRY_MS 30000
#define RETRY_PAUSE_US 50000

void km_progress_track(struct km_call *call)
{
    struct km_progress *progress = &call->service->progress;

    if (call->in->progress_id == 0 || !km_request_may_be_slow(call->in))
        return;

    call->progress.is_tracked = true;
    call->progress.polled_ms = call->received_ms;

    pthread_mutex_lock(&progress->lock);
    LIST_INSERT_HEAD(&progress->calls, call, progress.link);
    pthread_mutex_unlock(&progress->lock);
}

void km_progress_untrack(struct km_call *call)
{
    struct km_progress *progress = &call->service->progress;

    if (!call->progress.is_tracked)
        return;

    pthread_mutex_lock(&progress->lock);
    LIST_REMOVE(call, progress.link);
    pthread_mutex_unlock(&progress->lock);
    call->progress.is_tracked = false;
}

/* --- deadlines --- */

static int64_t client_timeout_ms(const struct km_call *call)
{
    return MAX(call->in->timeout_ms, KM_CALL_WAIT_MIN_MS);
}

/* The caller holds the lock. */
static bool has_expired(const struct km_call *call, int64_t now)
{
    return call->service->progress.is_canceled || now - call->received_ms > KM_PROGRESS_MAX_MS ||
           now - call->progress.polled_ms > MIN(client_timeout_ms(call), SILENCE_MAX_MS);
}

bool km_call_is_abandoned(const struct km_call *call)
{
    struct km_progress *progress = &call->service->progress;

    /* After one attempt times out, a client retries for at least as long again, and a retry
     * would get the result. */
    if (!call->progress.is_tracked)
        return call->in->timeout_ms > 0 &&
               km_now_ms() - call->received_ms > 2 * client_timeout_ms(call);

    pthread_mutex_lock(&progress->lock);
    bool is_abandoned = has_expired(call, km_now_ms());
    pthread_mutex_unlock(&progress->lock);
    return is_abandoned;
}

bool km_call_may_wait(struct km_call *call)
{
    if (!call->progress.is_tracked)
        return km_now_ms() < call->deadline_ms;

    km_call_renew_deadline(call);
    return !km_call_is_abandoned(call);
}

void km_call_end_preparation(struct km_call *call)
{
    int64_t now = km_now_ms();

    if (call->progress.is_tracked && now - call->received_ms >= SLOW_PREPARATION_MS)
        call->progress.retry_until_ms = now + RETRY_MS;
    km_call_renew_deadline(call);
}

bool km_call_should_retry(struct km_call *call)
{
    if (km_now_ms() >= call->progress.retry_until_ms)
        return false;

    usleep(RETRY_PAUSE_US);
    return km_call_may_wait(call);
}

void km_call_await_lease(struct km_call *call)
{
    while (!km_replica_has_lease(call->service->replica) && km_call_should_retry(call))
        continue;
}

/* --- the Progress request --- */

/* False on a partitioned server, whose client should not wait for the result. */
static bool can_deliver(const struct km_call *call)
{
    return km_replica_has_lease(call->service->replica) &&
           !km_replica_lacks_majority(call->service->replica, NULL, 0);
}

enum km_flow km_progress_poll(struct km_call *poll)
{
    struct km_progress *progress = &poll->service->progress;
    bool is_running = false;

    pthread_mutex_lock(&progress->lock);
    int64_t now = km_now_ms();
    for (struct km_call *call = LIST_FIRST(&progress->calls); call;
         call = LIST_NEXT(call, progress.link)) {
        if (call->in->progress_id != poll->in->progress->id ||
            strcmp(call->peer->uri, poll->peer->uri) != 0)
            continue;
        if (has_expired(call, now) || !can_deliver(call))
            continue;

        call->progress.polled_ms = now;
        is_running = true;
    }

    pthread_mutex_unlock(&progress->lock);

    poll->out.is_in_progress = is_running;
    return km_call_done(poll);
}
