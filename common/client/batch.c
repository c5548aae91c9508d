/* SPDX-License-Identifier: Apache-2.0
 *
 * The batch queue. The calling thread owns an entry until it is queued. While it is queued, the
 * queue's lock protects it. Once it is part of a batch, the batch's leader owns it until it
 * posts the entry's semaphore. A leader always finishes, because its request has a deadline, so
 * only queued entries need a timeout. Any thread.
 */
#define _GNU_SOURCE /* sem_clockwait */
#include "common/client/batch.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/sanitize.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <errno.h>

void km_batch_queue_init(struct km_batch_queue *queue)
{
    pthread_mutex_init(&queue->lock, NULL);
    queue->last = &queue->first;
}

void km_batch_queue_set_concurrency(struct km_batch_queue *queue, unsigned concurrency)
{
    /* All threads read this value, so it is written only when it changes. */
    if (queue->concurrency != concurrency)
        queue->concurrency = concurrency;
}

static void wake(struct km_batch_entry *entry, enum km_batch_role role)
{
    entry->role = role;
    sem_post(&entry->wakeup); /* the entry's owner may free it from now on */
}

/* Removes the oldest entry from the queue. The caller holds the lock. */
static struct km_batch_entry *pop(struct km_batch_queue *queue)
{
    struct km_batch_entry *entry = queue->first;

    queue->first = entry->next;
    entry->next = NULL;
    if (--queue->n_queued == 0)
        queue->last = &queue->first;
    return entry;
}

/* Moves the oldest entries from the queue to the batch of `leader`. The caller holds the lock. */
static void begin_message(struct km_batch_queue *queue, struct km_batch_entry *leader)
{
    struct km_batch_entry *last = leader;

    for (int n = 1; n < KM_BATCH_MAX && queue->first; n++) {
        last->next = pop(queue);
        last = last->next;
    }

    queue->n_messages++;
}

/* Makes the queued `entry` a leader. Returns false if another leader has already taken it. */
static bool dequeue(struct km_batch_queue *queue, struct km_batch_entry *entry)
{
    pthread_mutex_lock(&queue->lock);
    struct km_batch_entry **at = &queue->first;
    while (*at && *at != entry)
        at = &(*at)->next;

    bool was_queued = *at;
    if (was_queued) {
        queue->n_queued--;
        *at = entry->next;
        if (!*at)
            queue->last = at;

        entry->next = NULL;
        begin_message(queue, entry);
    }

    pthread_mutex_unlock(&queue->lock);
    return was_queued;
}

static void wait_in_queue(struct km_batch_queue *queue, struct km_batch_entry *entry, int64_t until)
{
    struct timespec at = km_clock_at(until);
    bool is_queued = true;

    for (;;) {
        km_fork_barrier_suspend();
        int failed = is_queued ? sem_clockwait(&entry->wakeup, CLOCK_MONOTONIC, &at)
                               : sem_wait(&entry->wakeup);
        km_fork_barrier_resume();
        if (failed == 0)
            return;
        if (errno != ETIMEDOUT)
            continue;

        is_queued = false;
        if (dequeue(queue, entry))
            return;
    }
}

/* A message costs more than a signature, so only a quarter of those in flight may be less than a
 * full batch, and none while answered threads may soon fill it. The caller holds the lock. */
static bool may_send(const struct km_batch_queue *queue, unsigned n_entries)
{
    if (n_entries < KM_BATCH_MAX && queue->n_waking > 0)
        return false;

    /* If batching has just been disabled, the queue must still drain. */
    if (queue->n_messages == 0)
        return true;

    if (n_entries < KM_BATCH_MAX)
        return 4 * queue->n_messages < queue->concurrency;
    return queue->n_messages < queue->concurrency;
}

/* Releases the lock, and starts the next batch if it may be sent. */
static void unlock_and_send(struct km_batch_queue *queue)
{
    struct km_batch_entry *next = NULL;

    if (queue->first && may_send(queue, queue->n_queued)) {
        next = pop(queue);
        begin_message(queue, next);
    }

    pthread_mutex_unlock(&queue->lock);
    if (next)
        wake(next, KM_BATCH_LEADER);
}

enum km_batch_role km_batch_queue_join(struct km_batch_queue *queue, struct km_batch_entry *entry,
                                       int64_t until)
{
    unsigned concurrency = queue->concurrency;

    if (concurrency == 0)
        return KM_BATCH_ALONE;

    pthread_mutex_lock(&queue->lock);
    queue->n_requests++;

    /* With few requests, waiting for a batch costs more than it saves. Threads that were answered
     * together soon return together, so batching continues for a while after their number drops. */
    if (queue->n_requests > concurrency * 5 / 2)
        queue->n_to_batch = concurrency * KM_BATCH_MAX;
    else if (queue->n_to_batch > 0)
        queue->n_to_batch--;

    bool is_leader = queue->n_to_batch == 0 || may_send(queue, queue->n_queued + 1);
    entry->next = NULL;
    if (is_leader) {
        begin_message(queue, entry);
    } else {
        sem_init(&entry->wakeup, 0, 0);
        entry->role = KM_BATCH_LEADER; /* its role if the wait times out */
        *queue->last = entry;
        queue->last = &entry->next;
        queue->n_queued++;
    }

    pthread_mutex_unlock(&queue->lock);
    if (is_leader)
        return KM_BATCH_LEADER;

    wait_in_queue(queue, entry, until);
    if (entry->role != KM_BATCH_LEADER) {
        pthread_mutex_lock(&queue->lock);
        queue->n_waking--;
        unlock_and_send(queue);
    }

    return entry->role;
}

void km_batch_queue_leave(struct km_batch_queue *queue, const struct km_batch_entry *leader)
{
    pthread_mutex_lock(&queue->lock);
    queue->n_messages--;
    queue->n_requests--;
    for (const struct km_batch_entry *entry = leader->next; entry; entry = entry->next) {
        queue->n_requests--;
        queue->n_waking++;
    }

    unlock_and_send(queue);
}

enum km_err km_batch_pack(const struct km_batch_entry *leader, uint8_t **ret, size_t *ret_len)
{
    ProtobufCBinaryData messages[KM_BATCH_MAX];
    Kmw__Batch batch = KMW__BATCH__INIT;
    Kmw__Request request = km_request_of(&batch.base);
    ProtobufCBinaryData packed;

    for (const struct km_batch_entry *entry = leader; entry; entry = entry->next)
        messages[batch.n_messages++] = km_bytes(entry->bytes, entry->len);
    batch.messages = messages;
    request.version = KM_WIRE_VERSION;

    KM_TRY(km_message_pack(&request.base, &packed));
    *ret = packed.data;
    *ret_len = packed.len;
    return KM_OK;
}

Kmw__Reply *km_client_unpack(const ProtobufCBinaryData *message)
{
    Kmw__Reply *reply = kmw__reply__unpack(NULL, message->len, message->data);
    if (reply && reply->version == KM_WIRE_VERSION && !reply->is_unconfirmed &&
        reply->verdict == KMW__REPLY__VERDICT__ANSWER && km_sanitize_message(&reply->base) == KM_OK)
        return reply;

    kmw__reply__free_unpacked(reply, NULL);
    return NULL;
}

void km_batch_distribute(struct km_batch_entry *leader, Kmw__Reply *reply)
{
    const Kmw__Batch *batch =
        reply && reply->result_case == KMW__REPLY__RESULT_BATCH ? reply->batch : NULL;
    size_t i = 0;

    for (struct km_batch_entry *entry = leader, *next; entry; entry = next, i++) {
        next = entry->next;
        entry->reply =
            batch && i < batch->n_messages ? km_client_unpack(&batch->messages[i]) : NULL;
        if (entry != leader)
            wake(entry, entry->reply ? KM_BATCH_ANSWERED : KM_BATCH_ALONE);
    }

    for (i = 0; batch && i < batch->n_messages; i++)
        km_wipe(batch->messages[i].data, batch->messages[i].len);
}
