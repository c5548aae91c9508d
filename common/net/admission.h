/* SPDX-License-Identifier: Apache-2.0
 *
 * Admission control for every TCP listener. Limits the number of unauthenticated connections, in
 * total and per source, and tracks deadlines. Each port has its own instance, so that a flood at
 * one port takes no places from another. Times are those of km_now_ms(). All functions except init
 * and fini may be called on any thread.
 */
#pragma once

#include "common/net/remote_address.h"

#include <pthread.h>
#include <stdbool.h>

struct km_admission_source;

/* One connection. The caller owns the memory, and zeroes it before it sets the first group. */
struct km_admission_entry {
    struct km_remote_source source;
    int64_t opened_ms;   /* needed only with km_admission_set_active */
    int64_t deadline_ms; /* needed only with km_admission_close_expired */
    bool is_preferred;   /* it is evicted only if all other candidates are preferred too */

    /* Maintained by admission control, under its lock. */
    struct km_admission_entry *prev_open; /* in the list of all entries */
    struct km_admission_entry *next_open;
    struct km_admission_entry *prev; /* in the list of watched entries */
    struct km_admission_entry *next;
    struct km_admission_source *counted_in; /* NULL if it is exempt */
    struct km_admission_entry *prev_in_source;
    struct km_admission_entry *next_in_source;
    bool is_open; /* added, and not yet removed */
    bool is_watched;
    bool is_active; /* has begun a valid handshake */
};

enum km_close_cause {
    KM_CLOSE_EVICTED,
    KM_CLOSE_TIMED_OUT, /* before it was exempt */
    KM_CLOSE_OTHER,
};

/* Starts closing a connection, which its owner must remove later. Runs under the lock, so it must
 * not call the functions below. It may run more than once for an entry. */
typedef void (*km_admission_closer)(struct km_admission_entry *entry, enum km_close_cause cause);

struct km_admission {
    pthread_mutex_t lock;
    pthread_cond_t empty; /* signaled when the last entry is removed */
    struct km_admission_entry *entries;
    struct km_admission_entry *watched;  /* those that count or have a deadline, oldest first */
    struct km_admission_source *sources; /* a hash table of those with counted entries */
    unsigned n_open;
    unsigned n_counted;
    unsigned total_max;
    unsigned per_source_max;
    km_admission_closer close;

    /* The owner may set this after km_admission_init. It runs under the lock when an entry's
     * deadline has passed. If it returns true, the deadline is postponed. */
    bool (*may_stay)(const struct km_admission_entry *entry);
};

/* Initializes `admission` with the two limits on connections that are not exempt. */
void km_admission_init(struct km_admission *admission, unsigned total_max, unsigned per_source_max,
                       km_admission_closer close);

/* All entries must have been removed. */
void km_admission_fini(struct km_admission *admission);

/* Adds a connection, which counts towards the limits. At a limit, another one is evicted. Returns
 * false, without adding `entry`, if km_admission_set_active protects all candidates, or if memory
 * is short. */
bool km_admission_add(struct km_admission *admission, struct km_admission_entry *entry);

/* Removes an entry. Later calls for it have no effect, unless it is added again. */
void km_admission_remove(struct km_admission *admission, struct km_admission_entry *entry);

/* A connection is active once it has begun a valid handshake. During its first second it is then
 * evicted only in favor of a source that has fewer connections. Idle ones are evicted first. */
void km_admission_set_active(struct km_admission *admission, struct km_admission_entry *entry,
                             bool is_active);

/* Stops counting the connection as unauthenticated, and cancels its deadline. */
void km_admission_exempt(struct km_admission *admission, struct km_admission_entry *entry);

/* Sets the deadline of a connection; 0 cancels that of an exempt one. */
void km_admission_set_deadline(struct km_admission *admission, struct km_admission_entry *entry,
                               int64_t deadline_ms);

/* Closes the connections whose deadline has passed. */
void km_admission_close_expired(struct km_admission *admission, int64_t now_ms);

/* Closes the connections for which `matches`, which runs under the lock, returns true. */
void km_admission_close_if(struct km_admission *admission,
                           bool (*matches)(const struct km_admission_entry *entry));

/* Closes all connections, and waits until every entry is removed. None may be added meanwhile. */
void km_admission_close_all(struct km_admission *admission);

/* Returns the number of unauthenticated connections, and the number of all in `*ret_open`. */
unsigned km_admission_count(struct km_admission *admission, unsigned *ret_open);
