/* SPDX-License-Identifier: Apache-2.0
 *
 * Calls to the child process. A late reply means that the library hangs, unless a key generation
 * explains it. Then the caller leaves, so that its client can go to another server, and the reply
 * is discarded when it comes. Any thread.
 */
#include "server/backend/pkcs11/parent/supervisor_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"

#include <poll.h>
#include <stdio.h>

#define BYTES_PER_MS \
    4096 /* at least, of long messages: with less, a program could end the process at will */
#define LONG_CALL_MS 60000 /* for calls that check an RSA key or take many steps */
#define WAIT_MS 2000       /* for a session, when all are in use */

#define BUSY_REASON "the HSM is busy generating a key"

/* With the lock. */
static bool accepts_calls(const struct km_keeper *keeper)
{
    return keeper->status.state == KM_HSM_UP && !keeper->status.is_busy;
}

/* Under the lock. */
static bool is_idle(const struct km_keeper *keeper)
{
    return accepts_calls(keeper) && keeper->n_idle > 0 && keeper->n_busy < BUSY_MAX;
}

static void take_idle(struct km_keeper *keeper, struct km_talk *ret, unsigned *ret_generation)
{
    *ret = keeper->idle[--keeper->n_idle];
    keeper->busy[keeper->n_busy++] = ret->fd;
    km_talk_hurry(ret, keeper->n_busy == 1);
    *ret_generation = keeper->generation;
}

static bool take(struct km_keeper *keeper, struct km_talk *ret, unsigned *ret_generation,
                 struct km_error *error)
{
    struct timespec until = km_clock_after(CLOCK_MONOTONIC, WAIT_MS);
    bool is_there;
    int rc = 0;

    pthread_mutex_lock(&keeper->lock);
    while (accepts_calls(keeper) && keeper->n_idle == 0 && rc == 0)
        rc = pthread_cond_timedwait(&keeper->free, &keeper->lock, &until);
    is_there = is_idle(keeper);
    if (is_there)
        take_idle(keeper, ret, ret_generation);
    else if (keeper->status.is_busy)
        km_error_set(error, BUSY_REASON);
    else
        km_error_set(
            error, "the HSM is %s%s",
            keeper->status.state == KM_HSM_UP ? "busy" : "unavailable: ", keeper->status.reason);

    pthread_mutex_unlock(&keeper->lock);
    return is_there;
}

/* Under the lock. The process is to be replaced, for the reason in `error`. */
static void report(struct km_keeper *keeper, unsigned generation, const struct km_error *error)
{
    const char *reason = error->reason;

    if (generation != keeper->generation || keeper->trouble[0] != '\0')
        return;

    snprintf(keeper->trouble, sizeof(keeper->trouble), "%.*s", (int)sizeof(keeper->trouble) - 1,
             reason[0] != '\0' ? reason : "a call failed");
    pthread_cond_signal(&keeper->wake);
}

/* With the lock. */
static void remove_busy(struct km_keeper *keeper, int fd)
{
    size_t i = 0;

    while (keeper->busy[i] != fd)
        i++;
    keeper->busy[i] = keeper->busy[--keeper->n_busy];
}

static void give(struct km_keeper *keeper, struct km_talk *talk, unsigned generation, bool is_good,
                 const struct km_error *error)
{
    bool is_kept;

    pthread_mutex_lock(&keeper->lock);
    remove_busy(keeper, talk->fd);
    is_kept = is_good && generation == keeper->generation;
    if (is_kept) {
        keeper->idle[keeper->n_idle++] = *talk;
        pthread_cond_signal(&keeper->free);
    } else {
        report(keeper, generation, error);
    }

    if (!is_kept)
        km_talk_fini(talk);
    pthread_mutex_unlock(&keeper->lock);
}

/* How long the HSM may take for anything but a key generation. */
static unsigned patience(const Kmh__Call *call)
{
    Kmh__Call__Op op = call->op;

    /* Checking a client's RSA key takes about as long as generating one. */
    if (op == KMH__CALL__OP__IMPORT || op == KMH__CALL__OP__UNWRAP)
        return LONG_CALL_MS;
    if (op == KMH__CALL__OP__LIST ||
        op == KMH__CALL__OP__DESCRIBE) /* these search the whole token */
        return LONG_CALL_MS;

    /* These may sign with such a key, or make dozens of calls. */
    if (op == KMH__CALL__OP__REWRAP || op == KMH__CALL__OP__RESEAL || op == KMH__CALL__OP__RETIRE)
        return LONG_CALL_MS;
    if (!call->use)
        return CALL_MS;
    if (km_hsm_may_be_slow(call->object, km_mech(call->mechanism)))
        return LONG_CALL_MS;

    return CALL_MS +
           (unsigned)((call->use->data.len + call->use->mechanism->aad.len) / BYTES_PER_MS);
}

static void explain(enum km_err err, const Kmh__Answer *answer, struct km_error *error)
{
    if (err == KM_ERR_BUSY)
        km_error_set(error, BUSY_REASON);
    else if (err != KM_OK)
        km_error_set(error, "the HSM's library %s",
                     err == KM_ERR_TIMEOUT ? "does not answer" : "ended its process");
    else if (answer->reason[0] != '\0')
        km_error_set(error, "%s", answer->reason);
}

/* --- calls that meet a key generation --- */

static void abandon(struct km_keeper *keeper, struct km_talk *talk, unsigned generation,
                    unsigned timeout_ms)
{
    pthread_mutex_lock(&keeper->lock);
    remove_busy(keeper, talk->fd);
    if (generation == keeper->generation)
        keeper->abandoned[keeper->n_abandoned++] = (struct abandoned_call){*talk, timeout_ms};
    else
        km_talk_fini(talk);
    pthread_mutex_unlock(&keeper->lock);
}

/* Takes an abandoned channel whose reply has arrived or is overdue. */
static bool take_abandoned(struct km_keeper *keeper, struct km_talk *ret)
{
    bool is_taken = false;

    pthread_mutex_lock(&keeper->lock);
    for (size_t i = 0; i < keeper->n_abandoned && !is_taken && keeper->n_busy < BUSY_MAX; i++) {
        struct abandoned_call *call = &keeper->abandoned[i];
        struct pollfd reply = {.fd = call->talk.fd, .events = POLLIN};
        bool is_overdue = !km_keeper_is_generating_slowly(keeper) &&
                          km_now_ms() > keeper->unblocked_ms + call->timeout_ms;

        is_taken = poll(&reply, 1, 0) > 0 || is_overdue;
        if (is_taken) {
            *ret = call->talk;
            keeper->busy[keeper->n_busy++] = ret->fd;
            *call = keeper->abandoned[--keeper->n_abandoned];
        }
    }

    pthread_mutex_unlock(&keeper->lock);
    return is_taken;
}

void km_keeper_recover_abandoned(struct km_keeper *keeper)
{
    struct km_talk talk;

    while (take_abandoned(keeper, &talk)) {
        Kmh__Answer *answer = NULL;
        struct km_error error = {0};
        enum km_err err = km_keeper_receive(&talk, SLICE_MS, &answer);

        explain(err, answer, &error);
        give(keeper, &talk, keeper->generation, err == KM_OK, &error);
        km_keeper_release(answer);
    }
}

/* A busy HSM keeps its process and its objects, so the removal of a destroyed key must not be lost.
 */
static void defer_removal(struct km_keeper *keeper, const Kmh__Call *call, struct km_error *error)
{
    struct km_packet packet;

    if ((call->op != KMH__CALL__OP__FORGET && call->op != KMH__CALL__OP__DESTROY) ||
        !km_packet_pack(&packet, &call->base))
        return;

    Kmh__Call *copy = kmh__call__unpack(NULL, packet.len, packet.body);

    pthread_mutex_lock(&keeper->lock);
    if (copy && keeper->status.state == KM_HSM_UP && keeper->n_deferred < DEFERRED_MAX) {
        keeper->deferred[keeper->n_deferred++] = copy;
        copy = NULL;
        km_error_set(error, "the HSM is busy; the server will try again when it is free");
    }

    pthread_mutex_unlock(&keeper->lock);
    kmh__call__free_unpacked(copy, NULL);
}

static void discard_answer(void *arg, Kmh__Answer *answer)
{
    (void)arg;
    km_keeper_release(answer);
}

void km_keeper_send_deferred(struct km_keeper *keeper)
{
    struct km_letter letter = {.heard = discard_answer, .generation = keeper->generation};

    pthread_mutex_lock(&keeper->lock);
    while (
        accepts_calls(keeper) && keeper->n_deferred > 0 &&
        km_post_send(keeper->post, &letter, keeper->deferred[keeper->n_deferred - 1], LONG_CALL_MS))
        kmh__call__free_unpacked(keeper->deferred[--keeper->n_deferred], NULL);
    pthread_mutex_unlock(&keeper->lock);
}

/* --- waiting for a reply --- */

/* Errors: as km_talk_receive; KM_ERR_BUSY if the caller should leave although the reply may still
 * come. */
static enum km_err exchange(struct km_keeper *keeper, struct km_talk *talk, const Kmh__Call *call,
                            unsigned timeout_ms, Kmh__Answer **ret)
{
    enum km_err err = km_keeper_ask(talk, call, SLICE_MS, ret);

    for (unsigned waited_ms = SLICE_MS; err == KM_ERR_TIMEOUT; waited_ms += SLICE_MS) {
        bool is_late = waited_ms >= timeout_ms;

        pthread_mutex_lock(&keeper->lock);
        bool is_blocked =
            keeper->status.is_busy || (is_late && km_keeper_is_generating_slowly(keeper));
        bool is_interrupted = keeper->is_interrupted && waited_ms >= CALL_MS;
        pthread_mutex_unlock(&keeper->lock);

        if (is_interrupted || (is_blocked && call->op != KMH__CALL__OP__GENERATE))
            return KM_ERR_BUSY;
        if (is_late)
            break;
        err = km_keeper_receive(talk, SLICE_MS, ret);
    }

    return err;
}

static enum km_err generate(struct km_keeper *keeper, struct km_talk *talk, const Kmh__Call *call,
                            Kmh__Answer **ret)
{
    unsigned timeout_s = keeper->conf.generate_timeout_s;
    struct running_generation self = {.start_ms = km_now_ms()};

    pthread_mutex_lock(&keeper->lock);
    TAILQ_INSERT_TAIL(&keeper->generating, &self, link);
    pthread_mutex_unlock(&keeper->lock);

    enum km_err err = exchange(keeper, talk, call, 1000 * timeout_s, ret);
    if (err == KM_ERR_TIMEOUT)
        km_log(KM_LOG_ERROR,
               "the HSM %s generated no key within %u s; if it needs longer, raise "
               "generate_timeout_s in [hsm]",
               keeper->conf.token, timeout_s);

    pthread_mutex_lock(&keeper->lock);
    if (keeper->status.is_busy || km_keeper_is_generating_slowly(keeper))
        keeper->unblocked_ms = km_now_ms();
    TAILQ_REMOVE(&keeper->generating, &self, link);
    if (TAILQ_EMPTY(&keeper->generating))
        keeper->status.is_busy = false;

    pthread_mutex_unlock(&keeper->lock);
    return err;
}

void km_keeper_interrupt(struct km_keeper *keeper)
{
    pthread_mutex_lock(&keeper->lock);
    keeper->is_interrupted = true;
    pthread_mutex_unlock(&keeper->lock);
}

Kmh__Answer *km_keeper_call(struct km_keeper *keeper, const Kmh__Call *call, struct km_error *error)
{
    Kmh__Answer *answer = NULL;
    struct km_talk talk;
    unsigned generation;
    enum km_err err;

    error->reason[0] = '\0';
    if (!take(keeper, &talk, &generation, error)) {
        defer_removal(keeper, call, error);
        return NULL;
    }

    if (call->op == KMH__CALL__OP__GENERATE)
        err = generate(keeper, &talk, call, &answer);
    else
        err = exchange(keeper, &talk, call, patience(call), &answer);
    if (err == KM_ERR_BUSY) {
        explain(err, NULL, error);
        abandon(keeper, &talk, generation, patience(call));
        return NULL;
    }

    explain(err, answer, error);
    if (answer)
        km_keeper_take_status(keeper, answer->status);
    give(keeper, &talk, generation, err == KM_OK && answer->result != KM_BE_UNAVAILABLE, error);
    return answer;
}

void km_keeper_on_heard(void *arg, const struct km_letter *letter, enum km_err err,
                        Kmh__Answer *answer)
{
    struct km_keeper *keeper = arg;
    struct km_error error = {0};

    explain(err, answer, &error);
    pthread_mutex_lock(&keeper->lock);
    if (err == KM_ERR_CLOSED || (answer && answer->result == KM_BE_UNAVAILABLE))
        report(keeper, letter->generation, &error);

    pthread_mutex_unlock(&keeper->lock);
    letter->heard(letter->arg, answer);
}

bool km_keeper_on_tick(void *arg, bool is_late)
{
    struct km_keeper *keeper = arg;
    struct km_error error = {0};

    pthread_mutex_lock(&keeper->lock);
    bool is_blocked = keeper->status.is_busy || (is_late && km_keeper_is_generating_slowly(keeper));
    if (is_late && !is_blocked) {
        explain(KM_ERR_TIMEOUT, NULL, &error);
        report(keeper, keeper->generation, &error);
    }

    pthread_mutex_unlock(&keeper->lock);
    return is_blocked;
}

/* With the lock. */
static bool has_work(struct km_keeper *keeper)
{
    return keeper->n_busy > 0 || km_post_is_busy(keeper->post);
}

bool km_keeper_is_at_rest(struct km_keeper *keeper)
{
    pthread_mutex_lock(&keeper->lock);
    bool is_idle = keeper->status.state == KM_HSM_UP && !has_work(keeper);
    pthread_mutex_unlock(&keeper->lock);
    return is_idle;
}

bool km_keeper_post(struct km_keeper *keeper, const Kmh__Call *call, bool is_one_of_many,
                    km_heard_fn *heard, void *arg)
{
    struct km_letter letter = {.heard = heard, .arg = arg};
    bool is_up;

    pthread_mutex_lock(&keeper->lock);
    is_up = accepts_calls(keeper) && (is_one_of_many || has_work(keeper));
    letter.generation = keeper->generation;
    pthread_mutex_unlock(&keeper->lock);
    return is_up && km_post_send(keeper->post, &letter, call, patience(call));
}

void km_keeper_settle(struct km_keeper *keeper)
{
    km_post_settle(keeper->post);
}

void km_keeper_release(Kmh__Answer *answer)
{
    if (!answer)
        return;
    if (answer->data.len > 0)
        km_wipe(answer->data.data, answer->data.len);
    kmh__answer__free_unpacked(answer, NULL);
}
