/* SPDX-License-Identifier: Apache-2.0
 *
 * Quick uses of keys by several threads of one program, in one message. Where a program asks for
 * much more at a time than the server does concurrency (Reply.concurrency), only so many messages
 * are on their way. Whoever comes then waits in queue until one of them is back, and goes with
 * those who wait, too: it would have waited for one of the server's cores, and shares the price of
 * a message instead.
 *
 * Optional at every step: who gets no answer this way asks by itself, as if there were no queue.
 * One queue for each process (process.h), since its threads are not in a child. Any thread.
 */
#ifndef KM_COMMON_CLIENT_BATCH_H
#define KM_COMMON_CLIENT_BATCH_H

#include "common/client/client.h"
#include "common/client/hedging.h"

#include <pthread.h>
#include <semaphore.h>

enum km_batch_role {
    KM_BATCH_ALONE,    /* asks by itself */
    KM_BATCH_LEADER,   /* the same, or for `next` and all behind it as well; then it calls
                        * km_batch_queue_leave
                        */
    KM_BATCH_ANSWERED, /* `reply` is its own */
};

/* One request, on the stack of the thread that waits for its answer. */
struct km_batch_entry {
    const uint8_t *bytes; /* the packed request */
    size_t len;
    Kmw__Reply *reply;
    struct km_batch_entry *next;
    unsigned concurrency; /* in queue: of its kind */
    _Atomic enum km_batch_role
        role; /* atomic for thread sanitizers, which do not know sem_clockwait */
    sem_t wakeup;
};

struct km_batch_queue {
    pthread_mutex_t lock;
    struct km_batch_entry *first, **last;
    unsigned n_requests; /* in queue or under way */
    unsigned n_messages; /* under way */
    bool is_batching;    /* no more than `concurrency` messages; else each goes by itself */
    atomic_uint concurrency[KM_HEDGING_KINDS];
};

void km_batch_queue_init(struct km_batch_queue *queue);

/* What a server told of requests of this kind (hedging.h): 0, that they travel alone. */
void km_batch_queue_set_concurrency(struct km_batch_queue *queue, unsigned kind,
                                    unsigned concurrency);

/* Returns at once, or when it is this request's role, or it was answered; NONE if neither has
 * happened by `until` (km_now_ms). */
enum km_batch_role km_batch_queue_join(struct km_batch_queue *queue, unsigned kind,
                                       struct km_batch_entry *entry, int64_t until);

/* The message of `leader` is back, or lost: the next one may go. */
void km_batch_queue_leave(struct km_batch_queue *queue, const struct km_batch_entry *leader);

/* The requests of `leader` and all behind it as one Batch; the caller wipes and frees. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_batch_pack(const struct km_batch_entry *leader, uint8_t **ret,
                          size_t *ret_len) KM_CHECKED;

/* Gives each of them its part of the reply, which is wiped; NULL, or what does not fit: they ask by
 * themselves. */
void km_batch_distribute(struct km_batch_entry *leader, Kmw__Reply *reply);

#endif
