/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides which of a listener's pipes with a complete message an I/O thread handles next. Any
 * thread.
 */
#pragma once

#include <stdint.h>
#include <sys/socket.h>

struct km_ready_queue;

/* The part of a pipe that the queue uses. Change it only while the pipe is not queued. */
struct km_ready_entry {
    bool is_prioritized;
    bool is_overdue; /* the last message waited too long, behind many others */

    /* Private. */
    unsigned source;
    int64_t ready_ms;
    struct km_ready_group *group;
    struct km_ready_list *queue; /* in which it waits, or NULL */
    struct km_ready_entry *prev; /* in that queue, or among the group's ended pipes */
    struct km_ready_entry *next;
};

/* The numbers say how many threads the ungrouped pipes, each group, and km_ready_try_serve may
 * occupy at once. Returns NULL when out of memory. */
struct km_ready_queue *km_ready_new(unsigned n_ungrouped_threads, unsigned n_group_threads,
                                    unsigned n_borrowed_threads);

/* Calls `handle` for one pipe after another, until km_ready_close. Each I/O thread runs this. */
void km_ready_serve(struct km_ready_queue *ready, void (*handle)(struct km_ready_entry *pipe));

/* Calls `handle` for a pipe that is not queued, on the calling thread, if the pipe is in a group
 * and it is its turn. Returns false otherwise. */
bool km_ready_try_serve(struct km_ready_queue *ready, struct km_ready_entry *pipe,
                        void (*handle)(struct km_ready_entry *pipe));

/* Makes every km_ready_serve return, and waits for km_ready_try_serve. */
void km_ready_close(struct km_ready_queue *ready);

/* Frees `ready`, which no thread may be serving. NULL is allowed. */
void km_ready_free(struct km_ready_queue *ready);

/* Initializes an ungrouped pipe that comes from `address`. */
void km_ready_entry_init(struct km_ready_queue *ready, struct km_ready_entry *pipe,
                         const struct sockaddr *address);

/* Puts the pipe into the group with this name. */
void km_ready_set_group(struct km_ready_queue *ready, struct km_ready_entry *pipe,
                        const char *name);

/* Queues a pipe. One that has ended comes first in its group. */
void km_ready_add(struct km_ready_queue *ready, struct km_ready_entry *pipe, bool has_ended);

/* If the pipe is queued with a message, queues it as ended instead. */
void km_ready_end_early(struct km_ready_queue *ready, struct km_ready_entry *pipe);

/* True if the pipe is queued with a message. */
bool km_ready_has(struct km_ready_queue *ready, const struct km_ready_entry *pipe);
