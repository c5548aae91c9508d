/* SPDX-License-Identifier: Apache-2.0
 *
 * Quick uses of keys by several threads of one program, in one message. Where a program asks for
 * much more at a time than the server does concurrency (Reply.concurrency), only so many messages are on
 * their way. Whoever comes then waits in line until one of them is back, and goes with those who
 * wait, too: it would have waited for one of the server's cores, and shares the price of a message
 * instead.
 *
 * Optional at every step: who gets no answer this way asks by itself, as if there were no line. One
 * line for each process (nest.h), since its threads are not in a child. Any thread.
 */
#ifndef KM_COMMON_CLIENT_BATCH_H
#define KM_COMMON_CLIENT_BATCH_H

#include "common/client/client.h"
#include "common/client/hedging.h"

#include <pthread.h>
#include <semaphore.h>

enum km_turn {
    KM_TURN_NONE,  /* asks by itself */
    KM_TURN_LEADS, /* the same, or for `next` and all behind it as well; then it calls km_line_leave
                    */
    KM_TURN_ANSWERED, /* `reply` is its own */
};

/* One request, on the stack of the thread that waits for its answer. */
struct km_rider {
    const uint8_t *bytes; /* the packed request */
    size_t len;
    Kmw__Reply *reply;
    struct km_rider *next;
    unsigned concurrency;          /* in line: of its kind */
    _Atomic enum km_turn turn; /* atomic for thread sanitizers, which do not know sem_clockwait */
    sem_t has_turn;
};

struct km_line {
    pthread_mutex_t lock;
    struct km_rider *first, **last;
    unsigned n_requests; /* in line or under way */
    unsigned n_messages; /* under way */
    bool is_crowded;     /* no more than `concurrency` messages; else each goes by itself */
    atomic_uint concurrency[KM_PACE_KINDS];
};

void km_line_init(struct km_line *line);

/* What a server told of requests of this kind (pace.h): 0, that they travel alone. */
void km_line_learn(struct km_line *line, unsigned kind, unsigned concurrency);

/* Returns at once, or when it is this request's turn, or it was answered; NONE if neither has
 * happened by `until` (km_now_ms). */
enum km_turn km_line_join(struct km_line *line, unsigned kind, struct km_rider *rider,
                          int64_t until);

/* The message of `leader` is back, or lost: the next one may go. */
void km_line_leave(struct km_line *line, const struct km_rider *leader);

/* The requests of `leader` and all behind it as one Batch; the caller wipes and frees. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_batch_pack(const struct km_rider *leader, uint8_t **ret, size_t *ret_len) KM_CHECKED;

/* Gives each of them its part of the reply, which is wiped; NULL, or what does not fit: they ask by
 * themselves. */
void km_batch_deal(struct km_rider *leader, Kmw__Reply *reply);

#endif
