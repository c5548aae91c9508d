/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends requests to the child process, each on a channel of its own. A request whose reply is late
 * fails, so that the client can try another server, and the reply is discarded when it arrives. The
 * library counts as hung only if the reply also outlasts the time for its failover, and no key
 * generation or import explains that. While the HSM finishes other slow calls, a request waits
 * for its turn. Any thread.
 */
#include "server/backend/pkcs11/parent/supervisor_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <poll.h>
#include <stdlib.h>
#include <sys/param.h>

/* The timeout grows with the input, or an application could force a restart with a long message. */
#define BYTES_PER_MS 4096
#define LONG_REQUEST_MS 60000 /* for requests that check an RSA key or take many steps */
#define WAIT_MS 2000          /* for an idle channel */

#define BUSY_REASON "the HSM is busy generating or importing a key"

/* Requires the lock. */
static bool accepts_requests(const struct km_supervisor *supervisor)
{
    return supervisor->status.state == KM_HSM_UP && !supervisor->status.is_busy;
}

/* Requires the lock. */
static bool has_idle_channel(const struct km_supervisor *supervisor)
{
    return accepts_requests(supervisor) && supervisor->n_idle > 0 && supervisor->n_busy < BUSY_MAX;
}

static void take_idle(struct km_supervisor *supervisor, struct km_ipc_channel *ret,
                      unsigned *ret_incarnation)
{
    *ret = supervisor->idle[--supervisor->n_idle];
    supervisor->busy[supervisor->n_busy++] = ret->fd;
    *ret_incarnation = supervisor->incarnation;
}

/* Borrows a channel, waiting up to WAIT_MS if all are in use. Sets `error` on failure. */
static bool take_channel(struct km_supervisor *supervisor, struct km_ipc_channel *ret,
                         unsigned *ret_incarnation, struct km_error *error)
{
    struct timespec until = km_clock_after(CLOCK_MONOTONIC, WAIT_MS);
    int rc = 0;

    pthread_mutex_lock(&supervisor->lock);
    while (accepts_requests(supervisor) && supervisor->n_idle == 0 && rc == 0)
        rc = pthread_cond_timedwait(&supervisor->free, &supervisor->lock, &until);
    bool is_taken = has_idle_channel(supervisor);
    if (is_taken) {
        take_idle(supervisor, ret, ret_incarnation);
    } else if (supervisor->status.is_busy) {
        km_error_set(error, BUSY_REASON);
    } else if (supervisor->status.state == KM_HSM_UP) {
        km_error_set(error, "the HSM is busy");
    } else {
        km_error_copy(error, &supervisor->status.problem);
        km_error_amend(error, "the HSM is unavailable: %s", error->cause);
    }

    pthread_mutex_unlock(&supervisor->lock);
    return is_taken;
}

/* Asks the supervisor thread to replace the process. Requires the lock. */
static void report_failure(struct km_supervisor *supervisor, unsigned incarnation,
                           const struct km_error *error)
{
    if (incarnation != supervisor->incarnation || supervisor->failure.cause[0] != '\0')
        return;

    km_error_set(&supervisor->failure, "%s",
                 error->cause[0] != '\0' ? KM_ERROR_TEXT(error) : "a request failed");
    pthread_cond_signal(&supervisor->wake);
}

/* Requires the lock. */
static void remove_busy(struct km_supervisor *supervisor, int fd)
{
    size_t i = 0;

    while (supervisor->busy[i] != fd)
        i++;
    supervisor->busy[i] = supervisor->busy[--supervisor->n_busy];
}

/* Returns a borrowed channel. Without a `reply`, it is unusable, and its process is replaced. A
 * request that the HSM has failed only makes the next health check thorough. */
static void return_channel(struct km_supervisor *supervisor, struct km_ipc_channel *channel,
                           unsigned incarnation, const Kmh__Reply *reply,
                           const struct km_error *error)
{
    pthread_mutex_lock(&supervisor->lock);
    remove_busy(supervisor, channel->fd);
    supervisor->is_suspect |= reply && reply->result == KM_BE_UNAVAILABLE;
    if (reply && !reply->needs_restart && incarnation == supervisor->incarnation) {
        supervisor->idle[supervisor->n_idle++] = *channel;
        pthread_cond_signal(&supervisor->free);
    } else {
        report_failure(supervisor, incarnation, error);
        km_ipc_fini(channel);
    }
    pthread_mutex_unlock(&supervisor->lock);
}

/* Returns the timeout in milliseconds for any request but a key generation. */
static unsigned timeout_of(const Kmh__Request *request)
{
    if (km_request_has(request, KM_REQUEST_IS_SLOW))
        return LONG_REQUEST_MS;
    if (!request->use)
        return REQUEST_MS;
    if (km_hsm_may_be_slow(request->object, km_mech(request->mechanism)))
        return LONG_REQUEST_MS;

    return REQUEST_MS +
           (unsigned)((request->use->data.len + request->use->mechanism->aad.len) / BYTES_PER_MS);
}

static void explain(enum km_err err, const Kmh__Reply *reply, struct km_error *error)
{
    if (err == KM_ERR_BUSY)
        km_error_set(error, BUSY_REASON);
    else if (err != KM_OK)
        km_error_set(error, "the HSM process %s",
                     err == KM_ERR_TIMEOUT ? "did not respond in time" : "crashed or exited");
    else if (reply->reason[0] != '\0')
        km_error_assign(error, reply->reason, reply->remedy);

    if (err == KM_OK)
        error->hsm = (struct km_hsm_failure){
            .kind = (enum km_hsm_failure_kind)reply->failure,
            .mechanism = reply->refused_mechanism,
            .attribute = reply->refused_attribute,
            .is_missing = reply->is_attribute_missing,
        };
}

/* --- requests whose replies are late --- */

/* The reply gets another `timeout_ms`, and the time for a failover. */
static void abandon(struct km_supervisor *supervisor, struct km_ipc_channel *channel,
                    unsigned incarnation, unsigned timeout_ms)
{
    pthread_mutex_lock(&supervisor->lock);
    remove_busy(supervisor, channel->fd);
    if (incarnation == supervisor->incarnation)
        supervisor->abandoned[supervisor->n_abandoned++] =
            (struct abandoned_request){*channel, km_now_ms(), timeout_ms + supervisor->failover_ms};
    else
        km_ipc_fini(channel);
    pthread_mutex_unlock(&supervisor->lock);
}

/* Takes an abandoned channel whose reply has arrived or is overdue. */
static bool take_abandoned(struct km_supervisor *supervisor, struct km_ipc_channel *ret)
{
    bool is_taken = false;

    pthread_mutex_lock(&supervisor->lock);
    for (size_t i = 0; i < supervisor->n_abandoned && !is_taken && supervisor->n_busy < BUSY_MAX;
         i++) {
        struct abandoned_request *request = &supervisor->abandoned[i];
        struct pollfd readable = {.fd = request->channel.fd, .events = POLLIN};
        int64_t free_since_ms = MAX(supervisor->unblocked_ms, supervisor->importing_ms);
        bool is_overdue = !km_supervisor_is_generating_slowly(supervisor) &&
                          !km_supervisor_has_backlog(supervisor) &&
                          km_now_ms() > MAX(request->since_ms, free_since_ms) + request->timeout_ms;

        is_taken = poll(&readable, 1, 0) > 0 || is_overdue;
        if (is_taken) {
            *ret = request->channel;
            supervisor->busy[supervisor->n_busy++] = ret->fd;
            *request = supervisor->abandoned[--supervisor->n_abandoned];
        }
    }

    pthread_mutex_unlock(&supervisor->lock);
    return is_taken;
}

void km_supervisor_recover_abandoned(struct km_supervisor *supervisor)
{
    struct km_ipc_channel channel;

    while (take_abandoned(supervisor, &channel)) {
        Kmh__Reply *reply = NULL;
        struct km_error error = {0};
        enum km_err err = km_supervisor_receive(&channel, SLICE_MS, &reply);

        explain(err, reply, &error);
        return_channel(supervisor, &channel, supervisor->incarnation, reply, &error);
        km_child_reply_free(reply);
    }
}

/* A busy HSM keeps its process and its objects, so the removal of a key must not be lost. One that
 * is unavailable may keep its loaded keys too. */
static void defer_removal(struct km_supervisor *supervisor, const Kmh__Request *request,
                          struct km_error *error)
{
    if (!km_request_has(request, KM_REQUEST_IS_DEFERRED))
        return;

    Kmh__Request *copy = km_message_dup(&request->base);

    pthread_mutex_lock(&supervisor->lock);
    bool is_needed =
        supervisor->status.state == KM_HSM_UP || request->op == KMH__REQUEST__OP__FORGET;
    if (copy && is_needed && supervisor->n_deferred < DEFERRED_MAX) {
        supervisor->deferred[supervisor->n_deferred++] = KM_TAKE(copy);
        km_error_set(error,
                     "the HSM is busy" KM_REMEDY "the server will try again when it is free");
    }

    pthread_mutex_unlock(&supervisor->lock);
    kmh__request__free_unpacked(copy, NULL);
}

/* Takes a deferred removal and a channel for it, without waiting. NULL if either is missing. */
static Kmh__Request *take_deferred(struct km_supervisor *supervisor, struct km_ipc_channel *ret,
                                   unsigned *ret_incarnation)
{
    Kmh__Request *request = NULL;

    pthread_mutex_lock(&supervisor->lock);
    if (supervisor->n_deferred > 0 && has_idle_channel(supervisor)) {
        request = supervisor->deferred[--supervisor->n_deferred];
        take_idle(supervisor, ret, ret_incarnation);
    }
    pthread_mutex_unlock(&supervisor->lock);
    return request;
}

void km_supervisor_send_deferred(struct km_supervisor *supervisor)
{
    int64_t deadline_ms = km_now_ms() + SLICE_MS;

    while (km_now_ms() < deadline_ms) {
        struct km_error error = {0};
        Kmh__Reply *reply = NULL;
        struct km_ipc_channel channel;
        unsigned incarnation;

        Kmh__Request *request = take_deferred(supervisor, &channel, &incarnation);
        if (!request)
            return;

        enum km_err err = km_supervisor_exchange(&channel, request, SLICE_MS, &reply);
        kmh__request__free_unpacked(request, NULL);

        /* Waiting longer would delay the health checks. */
        if (err == KM_ERR_TIMEOUT) {
            abandon(supervisor, &channel, incarnation, LONG_REQUEST_MS);
            return;
        }

        explain(err, reply, &error);
        return_channel(supervisor, &channel, incarnation, reply, &error);
        km_child_reply_free(reply);
    }
}

/* --- waiting for a reply --- */

/* Whether a slow generation or import has run since start_ms. Imports do not excuse each other, so
 * that one that hangs still causes a restart. Requires the lock. */
static bool is_delay_explained(const struct km_supervisor *supervisor, const Kmh__Request *request,
                               int64_t start_ms)
{
    return km_supervisor_is_generating_slowly(supervisor) || supervisor->unblocked_ms > start_ms ||
           (!km_request_has(request, KM_REQUEST_IMPORTS) && supervisor->importing_ms > start_ms);
}

/* Errors: as km_ipc_receive; KM_ERR_BUSY if the caller should give up although the reply may
 * still arrive. */
static enum km_err exchange(struct km_supervisor *supervisor, struct km_ipc_channel *channel,
                            const Kmh__Request *request, unsigned timeout_ms, Kmh__Reply **ret)
{
    int64_t start_ms = km_now_ms();
    enum km_err err = km_supervisor_exchange(channel, request, SLICE_MS, ret);

    for (unsigned waited_ms = SLICE_MS; err == KM_ERR_TIMEOUT; waited_ms += SLICE_MS) {
        pthread_mutex_lock(&supervisor->lock);
        bool is_queued = km_supervisor_has_backlog(supervisor) && waited_ms < LONG_REQUEST_MS;
        bool is_late = waited_ms >= timeout_ms;

        if (km_request_has(request, KM_REQUEST_IMPORTS))
            supervisor->importing_ms = km_now_ms();
        bool is_blocked = supervisor->status.is_busy ||
                          (is_late && is_delay_explained(supervisor, request, start_ms));
        bool is_interrupted = supervisor->is_interrupted && waited_ms >= REQUEST_MS;
        pthread_mutex_unlock(&supervisor->lock);

        if (is_interrupted || (is_blocked && request->op != KMH__REQUEST__OP__GENERATE))
            return KM_ERR_BUSY;
        if (is_late && !is_queued)
            break;
        err = km_supervisor_receive(channel, SLICE_MS, ret);
    }

    return err;
}

static enum km_err generate(struct km_supervisor *supervisor, struct km_ipc_channel *channel,
                            const Kmh__Request *request, Kmh__Reply **ret)
{
    unsigned timeout_s = supervisor->generate_timeout_s;
    struct running_generation self = {.start_ms = km_now_ms()};

    pthread_mutex_lock(&supervisor->lock);
    TAILQ_INSERT_TAIL(&supervisor->generating, &self, link);
    pthread_mutex_unlock(&supervisor->lock);

    enum km_err err = exchange(supervisor, channel, request, 1000 * timeout_s, ret);
    if (err == KM_ERR_TIMEOUT)
        km_log(KM_LOG_ERROR,
               "the HSM %s generated no key within %u s; if it needs longer, raise "
               "generate_timeout_s in [hsm]",
               supervisor->conf->token, timeout_s);

    pthread_mutex_lock(&supervisor->lock);
    if (supervisor->status.is_busy || km_supervisor_is_generating_slowly(supervisor))
        supervisor->unblocked_ms = km_now_ms();
    TAILQ_REMOVE(&supervisor->generating, &self, link);
    if (TAILQ_EMPTY(&supervisor->generating))
        supervisor->status.is_busy = false;

    pthread_mutex_unlock(&supervisor->lock);
    return err;
}

void km_supervisor_interrupt(struct km_supervisor *supervisor)
{
    pthread_mutex_lock(&supervisor->lock);
    supervisor->is_interrupted = true;
    pthread_mutex_unlock(&supervisor->lock);
}

Kmh__Reply *km_supervisor_request(struct km_supervisor *supervisor, const Kmh__Request *request,
                                  struct km_error *error)
{
    Kmh__Reply *reply = NULL;
    struct km_ipc_channel channel;
    unsigned incarnation;
    enum km_err err;

    error->cause[0] = '\0';
    if (!take_channel(supervisor, &channel, &incarnation, error)) {
        defer_removal(supervisor, request, error);
        return NULL;
    }

    if (request->op == KMH__REQUEST__OP__GENERATE)
        err = generate(supervisor, &channel, request, &reply);
    else
        err = exchange(supervisor, &channel, request, timeout_of(request), &reply);

    explain(err, reply, error);

    /* A key generation has had its own, much longer timeout. */
    if (err == KM_ERR_BUSY ||
        (err == KM_ERR_TIMEOUT && request->op != KMH__REQUEST__OP__GENERATE)) {
        abandon(supervisor, &channel, incarnation, err == KM_ERR_BUSY ? timeout_of(request) : 0);
        return NULL;
    }

    if (reply)
        km_supervisor_take_status(supervisor, reply->status);
    return_channel(supervisor, &channel, incarnation, reply, error);
    return reply;
}
