/* SPDX-License-Identifier: Apache-2.0
 *
 * Each group of pipes has its own queues, and the groups take turns. More connections therefore
 * give a group no more processor time. Among ungrouped pipes, the sources take turns.
 */
#include "server/net/ready_queue.h"

#include "common/net/remote_address.h"
#include "common/util/clock.h"
#include "common/util/hash_table.h"
#include "common/util/random_id.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <utlist.h>

#define GROUPS 4096  /* names with the same hash share a group */
#define UNGROUPED 0  /* the group of new pipes; no name has it */
#define SOURCES 4093 /* likewise for sources and their queues; a prime, see source_index */

/* See take_next. */
#define IN_ORDER_MAX 16
#define SKIP_MAX 256

/* A message is overdue after this time in a ready queue, if this many others are waiting too. */
#define OVERDUE_MS 1000
#define OVERDUE_BACKLOG 64

/* Ordinary pipes get a turn after this many prioritized messages, so that they cannot starve. */
#define OVERTAKES_MAX 16

enum priority { ORDINARY, PRIORITIZED, PRIORITIES };

/* Pipes with a message that waits for an I/O thread. */
struct km_ready_list {
    struct km_ready_entry *pipes; /* a circular list */
    unsigned n_pipes;
    struct km_ready_list *prev; /* in its `ring`, while it has pipes */
    struct km_ready_list *next;
};

/* Queues that take turns. */
struct ring {
    struct km_ready_list *queues; /* a circular list */
    unsigned n_queues;
};

struct km_ready_group {
    struct km_ready_entry *ended; /* closed pipes that wait for on_end */
    struct ring ready[PRIORITIES];
    struct km_ready_list own[PRIORITIES]; /* UNGROUPED has a queue for each source instead */
    unsigned n_overtakes;        /* prioritized messages that ordinary ones have waited for */
    unsigned n_available;        /* further I/O threads that it may occupy */
    struct km_ready_group *prev; /* in the list `waiting`; NULL if it is not there */
    struct km_ready_group *next;
};

struct km_ready_queue {
    unsigned source_base; /* see source_index */
    unsigned borrowed_max;

    pthread_mutex_t lock; /* protects the fields below, and the entries' links */
    pthread_cond_t wakeup;
    struct km_ready_group groups[GROUPS];
    struct km_ready_group *waiting; /* the groups with ready pipes, in the order of their turns */
    struct km_ready_list sources[SOURCES][PRIORITIES];
    unsigned n_ready;
    unsigned n_borrowed; /* threads in km_ready_try_serve */
    unsigned random_state;
    bool is_closing; /* ends the I/O threads */
};

static enum priority priority_of(const struct km_ready_entry *pipe)
{
    return pipe->is_prioritized ? PRIORITIZED : ORDINARY;
}

/* --- taking turns. These functions require the lock. */

static void join_queue(struct km_ready_queue *ready, struct km_ready_entry *pipe)
{
    struct ring *ring = &pipe->group->ready[priority_of(pipe)];
    struct km_ready_list *queue = &pipe->group->own[priority_of(pipe)];

    if (pipe->group == &ready->groups[UNGROUPED])
        queue = &ready->sources[pipe->source][priority_of(pipe)];

    if (queue->n_pipes++ == 0) {
        CDL_APPEND(ring->queues, queue);
        ring->n_queues++;
    }

    CDL_APPEND(queue->pipes, pipe);
    pipe->queue = queue;
    ready->n_ready++;
}

static void leave_queue(struct km_ready_queue *ready, struct km_ready_entry *pipe)
{
    struct ring *ring = &pipe->group->ready[priority_of(pipe)];
    struct km_ready_list *queue = pipe->queue;

    if (--queue->n_pipes == 0) {
        CDL_DELETE(ring->queues, queue);
        ring->n_queues--;
    }

    CDL_DELETE(queue->pipes, pipe);
    pipe->queue = NULL;
    ready->n_ready--;
}

static unsigned choose_skip(struct km_ready_queue *ready, unsigned length)
{
    return length > IN_ORDER_MAX ? (unsigned)rand_r(&ready->random_state) % SKIP_MAX : 0;
}

/* Takes a pipe from the queue whose turn it is. Under overload, the client that has waited longest
 * is about to give up, and so is each one behind it when its turn comes. If `is_shuffled` is set,
 * long lists are therefore served in random order. */
static struct km_ready_entry *take_next(struct km_ready_queue *ready, struct ring *ring,
                                        bool is_shuffled)
{
    for (unsigned n = is_shuffled ? choose_skip(ready, ring->n_queues) : 0; n > 0; n--)
        ring->queues = ring->queues->next;

    struct km_ready_list *queue = ring->queues;
    ring->queues = queue->next;
    for (unsigned n = is_shuffled ? choose_skip(ready, queue->n_pipes) : 0; n > 0; n--)
        queue->pipes = queue->pipes->next;

    struct km_ready_entry *pipe = queue->pipes;
    leave_queue(ready, pipe);
    return pipe;
}

/* Takes a pipe from the next group that may use a thread, or returns NULL. */
static struct km_ready_entry *dequeue_ready(struct km_ready_queue *ready)
{
    struct km_ready_group *group = ready->waiting;

    while (group && group->n_available == 0)
        group = group->next;
    if (!group)
        return NULL;

    struct ring *ordinary = &group->ready[ORDINARY];
    struct ring *prioritized = &group->ready[PRIORITIZED];
    struct km_ready_entry *pipe = group->ended;

    if (pipe) {
        DL_DELETE(group->ended, pipe);
    } else if (prioritized->queues && (!ordinary->queues || group->n_overtakes < OVERTAKES_MAX)) {
        pipe = take_next(ready, prioritized, false /* is_shuffled */);
        group->n_overtakes = ordinary->queues ? group->n_overtakes + 1 : 0;
    } else {
        pipe = take_next(ready, ordinary, group == &ready->groups[UNGROUPED] /* is_shuffled */);
        group->n_overtakes = 0;
    }

    DL_DELETE(ready->waiting, group);
    group->prev = NULL;
    if (group->ended || ordinary->queues || prioritized->queues)
        DL_APPEND(ready->waiting, group);

    pipe->is_overdue =
        ready->n_ready >= OVERDUE_BACKLOG && km_now_ms() - pipe->ready_ms > OVERDUE_MS;
    return pipe;
}

/* --- pipes */

/* A polynomial hash with a secret base, so that a stranger cannot choose whose queue to share. */
static unsigned source_index(const struct km_ready_queue *ready, const struct sockaddr *address)
{
    struct km_remote_source source = km_remote_source_of(address);
    unsigned index = 0;

    for (size_t i = 0; i < sizeof(source.bytes); i++)
        index = (index * ready->source_base + source.bytes[i]) % SOURCES;
    return index;
}

void km_ready_entry_init(struct km_ready_queue *ready, struct km_ready_entry *pipe,
                         const struct sockaddr *address)
{
    *pipe = (struct km_ready_entry){.group = &ready->groups[UNGROUPED]};
    pipe->source = source_index(ready, address);
}

void km_ready_set_group(struct km_ready_queue *ready, struct km_ready_entry *pipe, const char *name)
{
    unsigned hash;

    HASH_FNV(name, strlen(name), hash);
    pipe->group = &ready->groups[1 + hash % (GROUPS - 1)];
}

void km_ready_add(struct km_ready_queue *ready, struct km_ready_entry *pipe, bool has_ended)
{
    struct km_ready_group *group = pipe->group;

    pipe->ready_ms = km_now_ms();

    pthread_mutex_lock(&ready->lock);
    if (has_ended)
        DL_APPEND(group->ended, pipe);
    else
        join_queue(ready, pipe);

    if (!group->prev)
        DL_APPEND(ready->waiting, group);
    if (group->n_available > 0)
        pthread_cond_signal(&ready->wakeup);
    pthread_mutex_unlock(&ready->lock);
}

void km_ready_end_early(struct km_ready_queue *ready, struct km_ready_entry *pipe)
{
    pthread_mutex_lock(&ready->lock);
    if (pipe->queue) {
        leave_queue(ready, pipe);
        DL_APPEND(pipe->group->ended, pipe);
    }

    pthread_mutex_unlock(&ready->lock);
}

bool km_ready_has(struct km_ready_queue *ready, const struct km_ready_entry *pipe)
{
    pthread_mutex_lock(&ready->lock);
    bool is_queued = pipe->queue != NULL;
    pthread_mutex_unlock(&ready->lock);
    return is_queued;
}

/* --- the queue and its threads */

struct km_ready_queue *km_ready_new(unsigned n_ungrouped_threads, unsigned n_group_threads,
                                    unsigned n_borrowed_threads)
{
    struct km_ready_queue *ready = calloc(1, sizeof(*ready));

    if (!ready)
        return NULL;

    for (size_t i = 0; i < GROUPS; i++)
        ready->groups[i].n_available = i == UNGROUPED ? n_ungrouped_threads : n_group_threads;

    ready->borrowed_max = n_borrowed_threads;
    ready->source_base = 1 + (unsigned)(km_random_id() % (SOURCES - 1));
    ready->random_state = (unsigned)km_random_id();
    pthread_mutex_init(&ready->lock, NULL);
    pthread_cond_init(&ready->wakeup, NULL);
    return ready;
}

/* Requires the lock, and releases it meanwhile. */
static void serve_pipe(struct km_ready_queue *ready, struct km_ready_entry *pipe,
                       void (*handle)(struct km_ready_entry *pipe))
{
    struct km_ready_group *group = pipe->group; /* the handler may change it or free the pipe */

    group->n_available--;
    pthread_mutex_unlock(&ready->lock);

    handle(pipe);

    pthread_mutex_lock(&ready->lock);
    group->n_available++;
}

void km_ready_serve(struct km_ready_queue *ready, void (*handle)(struct km_ready_entry *pipe))
{
    pthread_mutex_lock(&ready->lock);
    while (!ready->is_closing) {
        struct km_ready_entry *pipe = dequeue_ready(ready);

        if (pipe)
            serve_pipe(ready, pipe, handle);
        else
            pthread_cond_wait(&ready->wakeup, &ready->lock);
    }

    pthread_mutex_unlock(&ready->lock);
}

bool km_ready_try_serve(struct km_ready_queue *ready, struct km_ready_entry *pipe,
                        void (*handle)(struct km_ready_entry *pipe))
{
    pthread_mutex_lock(&ready->lock);

    bool may_serve = pipe->group != &ready->groups[UNGROUPED] && pipe->group->n_available > 0 &&
                     !ready->waiting && ready->n_borrowed < ready->borrowed_max;
    if (may_serve) {
        pipe->is_overdue = false;
        ready->n_borrowed++;
        serve_pipe(ready, pipe, handle);
        ready->n_borrowed--;

        /* Another pipe may have waited for this thread's place in its group. */
        if (ready->waiting || ready->is_closing)
            pthread_cond_signal(&ready->wakeup);
    }

    pthread_mutex_unlock(&ready->lock);
    return may_serve;
}

void km_ready_close(struct km_ready_queue *ready)
{
    pthread_mutex_lock(&ready->lock);
    ready->is_closing = true;
    pthread_cond_broadcast(&ready->wakeup);
    while (ready->n_borrowed > 0)
        pthread_cond_wait(&ready->wakeup, &ready->lock);

    pthread_mutex_unlock(&ready->lock);
}

void km_ready_free(struct km_ready_queue *ready)
{
    if (!ready)
        return;

    pthread_cond_destroy(&ready->wakeup);
    pthread_mutex_destroy(&ready->lock);
    free(ready);
}
