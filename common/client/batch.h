/* SPDX-License-Identifier: Apache-2.0
 *
 * Combines fast key operations from several threads into one Batch request. When the application
 * has many more requests in flight than the server executes concurrently (Reply.concurrency),
 * the number of messages in flight is limited. Further requests wait in a queue. When a reply
 * arrives or a batch is full, one thread becomes the leader and sends the waiting requests.
 * They would have waited for a core on the server anyway, and now share the cost of one message.
 *
 * Batching is only an optimization: a request that gets no answer this way is sent on its own.
 * Each process has a queue for each kind of request (pool_private.h), so that ECDSA does not
 * wait for RSA, for example. Any thread.
 */
#pragma once

#include "common/client/client.h"
#include "common/client/hedging.h"

#include <pthread.h>
#include <semaphore.h>

enum km_batch_role {
    KM_BATCH_ALONE,    /* send the request on its own */
    KM_BATCH_LEADER,   /* send it with the entries from `next` on, then leave the queue */
    KM_BATCH_ANSWERED, /* a leader has stored the answer in `reply` */
};

/* One request. It lives on the stack of the thread that waits for its reply. */
struct km_batch_entry {
    const uint8_t *bytes; /* the packed request */
    size_t len;
    Kmw__Reply *reply;
    struct km_batch_entry *next;
    _Atomic enum km_batch_role role; /* atomic because ThreadSanitizer ignores sem_clockwait */
    sem_t wakeup;
};

struct km_batch_queue {
    pthread_mutex_t lock;
    struct km_batch_entry *first;
    struct km_batch_entry **last;
    unsigned n_requests; /* queued or in flight */
    unsigned n_queued;
    unsigned n_waking;       /* threads that have been answered, but have not yet run */
    unsigned n_messages;     /* in flight */
    unsigned n_to_batch;     /* further requests to which the limits on messages apply */
    atomic_uint concurrency; /* the limit on messages in flight */
};

/* Initializes a zeroed queue. */
void km_batch_queue_init(struct km_batch_queue *queue);

/* Records the concurrency that a server reported. 0 disables batching. */
void km_batch_queue_set_concurrency(struct km_batch_queue *queue, unsigned concurrency);

/* Returns the caller's role, waiting in the queue if too many messages are in flight. An entry
 * that is still queued at `until` (km_now_ms) becomes the leader of an additional message. */
enum km_batch_role km_batch_queue_join(struct km_batch_queue *queue, struct km_batch_entry *entry,
                                       int64_t until);

/* Called by a leader when its message has been answered or has failed. Starts the next batch. */
void km_batch_queue_leave(struct km_batch_queue *queue, const struct km_batch_entry *leader);

/* Packs the requests of `leader` and the entries after it into one Batch request. The caller
 * wipes and frees `*ret`. Errors: KM_ERR_NOMEM. */
enum km_err km_batch_pack(const struct km_batch_entry *leader, uint8_t **ret,
                          size_t *ret_len) KM_CHECKED;

/* Gives each entry its part of `reply`, wakes its thread, and wipes `reply`, which may be NULL.
 * An entry without a usable answer gets the role KM_BATCH_ALONE. */
void km_batch_distribute(struct km_batch_entry *leader, Kmw__Reply *reply);
