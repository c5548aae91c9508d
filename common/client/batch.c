/* SPDX-License-Identifier: Apache-2.0
 *
 * The line and its messages. A rider belongs to its own thread until it is in line, to the lock
 * while it is, and to who leads from then on until its semaphore is raised. Who leads always comes
 * back, since its requests have deadlines; so only those who are still in line look at the clock.
 */
#define _GNU_SOURCE /* sem_clockwait */
#include "common/client/batch.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/sanitize.h"
#include "common/util/secret.h"

#include <errno.h>
#include <stdlib.h>

void km_line_init(struct km_line *line)
{
    pthread_mutex_init(&line->lock, NULL);
    line->last = &line->first;
}

void km_line_learn(struct km_line *line, unsigned kind, unsigned concurrency)
{
    atomic_uint *known = &line->concurrency[kind % KM_PACE_KINDS];
    if (atomic_load_explicit(known, memory_order_relaxed) !=
        concurrency) /* seldom written: all threads read it */
        atomic_store_explicit(known, concurrency, memory_order_relaxed);
}

static void wake(struct km_rider *rider, enum km_turn turn)
{
    rider->turn = turn;
    sem_post(&rider->has_turn); /* from here on it may be gone */
}

/* False: it is not in line any more. */
static bool drop_out(struct km_line *line, const struct km_rider *rider)
{
    pthread_mutex_lock(&line->lock);
    struct km_rider **at = &line->first;
    while (*at && *at != rider)
        at = &(*at)->next;

    bool is_in = *at;
    if (is_in) {
        line->n_requests--;
        *at = rider->next;
        if (!*at)
            line->last = at;
    }

    pthread_mutex_unlock(&line->lock);
    return is_in;
}

static void wait_for_turn(struct km_line *line, struct km_rider *rider, int64_t until)
{
    struct timespec at = km_clock_at(until);
    bool is_in_line = true;

    for (;;) {
        km_forks_wait();
        int failed = is_in_line ? sem_clockwait(&rider->has_turn, CLOCK_MONOTONIC, &at)
                                : sem_wait(&rider->has_turn);
        km_forks_resume();
        if (failed == 0)
            return;
        if (errno != ETIMEDOUT)
            continue;

        is_in_line = false;
        if (drop_out(line, rider))
            return;
    }
}

enum km_turn km_line_join(struct km_line *line, unsigned kind, struct km_rider *rider,
                          int64_t until)
{
    unsigned concurrency =
        atomic_load_explicit(&line->concurrency[kind % KM_PACE_KINDS], memory_order_relaxed);

    if (concurrency == 0)
        return KM_TURN_NONE;

    pthread_mutex_lock(&line->lock);
    line->n_requests++;
    if (line->n_requests >
        concurrency * 5 / 2) /* with fewer, waiting for others costs more than a message does */
        line->is_crowded = true;
    else if (line->n_requests <=
             (concurrency + 1) / 2) /* not at once: threads that were answered together are back soon */
        line->is_crowded = false;

    bool is_free = !line->is_crowded || line->n_messages < concurrency;
    rider->next = NULL;
    if (is_free) {
        line->n_messages++;
    } else {
        sem_init(&rider->has_turn, 0, 0);
        rider->turn = KM_TURN_NONE;
        rider->concurrency = concurrency;
        *line->last = rider;
        line->last = &rider->next;
    }

    pthread_mutex_unlock(&line->lock);
    if (is_free)
        return KM_TURN_LEADS;

    wait_for_turn(line, rider, until);
    return rider->turn;
}

/* Takes those who go next out of the line; NULL: nobody. With the lock. */
static struct km_rider *next_message(struct km_line *line)
{
    struct km_rider *leader = line->first;
    struct km_rider *last = leader;

    if (!leader || line->n_messages >= leader->concurrency)
        return NULL;

    for (int n = 1; n < KM_BATCH_MAX && last->next; n++)
        last = last->next;
    line->first = last->next;
    last->next = NULL;
    if (!line->first)
        line->last = &line->first;

    line->n_messages++;
    return leader;
}

void km_line_leave(struct km_line *line, const struct km_rider *leader)
{
    pthread_mutex_lock(&line->lock);
    for (; leader; leader = leader->next)
        line->n_requests--;
    line->n_messages--;

    struct km_rider *next = next_message(line);
    pthread_mutex_unlock(&line->lock);
    if (next)
        wake(next, KM_TURN_LEADS);
}

enum km_err km_batch_pack(const struct km_rider *leader, uint8_t **ret, size_t *ret_len)
{
    ProtobufCBinaryData messages[KM_BATCH_MAX];
    Kmw__Batch batch = KMW__BATCH__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;

    for (const struct km_rider *rider = leader; rider; rider = rider->next)
        messages[batch.n_messages++] =
            (ProtobufCBinaryData){rider->len, (uint8_t *)(uintptr_t)rider->bytes};
    batch.messages = messages;
    request.version = KM_WIRE_VERSION;
    request.op_case = KMW__REQUEST__OP_BATCH;
    request.batch = &batch;

    size_t len = kmw__request__get_packed_size(&request);
    uint8_t *bytes = malloc(len);
    if (!bytes)
        return KM_ERR_NOMEM;

    *ret_len = kmw__request__pack(&request, bytes);
    *ret = bytes;
    return KM_OK;
}

/* NULL: this one asks by itself. */
static Kmw__Reply *unpack(const ProtobufCBinaryData *message)
{
    Kmw__Reply *reply = kmw__reply__unpack(NULL, message->len, message->data);
    if (reply && reply->version == KM_WIRE_VERSION &&
        reply->verdict == KMW__REPLY__VERDICT__ANSWER && km_sanitize_message(&reply->base) == KM_OK)
        return reply;

    kmw__reply__free_unpacked(reply, NULL);
    return NULL;
}

void km_batch_deal(struct km_rider *leader, Kmw__Reply *reply)
{
    const Kmw__Batch *batch =
        reply && reply->result_case == KMW__REPLY__RESULT_BATCH ? reply->batch : NULL;
    size_t i = 0;

    for (struct km_rider *rider = leader, *next; rider; rider = next, i++) {
        next = rider->next;
        rider->reply = batch && i < batch->n_messages ? unpack(&batch->messages[i]) : NULL;
        if (rider != leader)
            wake(rider, rider->reply ? KM_TURN_ANSWERED : KM_TURN_NONE);
    }

    for (i = 0; batch && i < batch->n_messages; i++)
        km_wipe(batch->messages[i].data, batch->messages[i].len);
}
