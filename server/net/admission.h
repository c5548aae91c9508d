/* SPDX-License-Identifier: Apache-2.0
 *
 * Admission control for the client listener. Limits the number of unauthenticated connections, in
 * total and per source, and tracks the deadlines of handshakes and multi-part messages. Times are
 * those of km_now_ms(). All functions except init and fini may be called on any thread.
 */
#ifndef KM_NET_ADMISSION_H
#define KM_NET_ADMISSION_H

#include "common/util/hash_table.h"
#include "server/net/listener.h"
#include "server/net/remote_address.h"

#include <pthread.h>

/* One connection. The caller owns the memory, and zeroes it before it sets the first group. */
struct km_admission_entry {
    struct km_pipe *pipe;
    struct km_remote_source source;
    int64_t opened_ms;
    int64_t deadline_ms;

    /* Maintained by admission control, under its lock. */
    uint32_t id;
    UT_hash_handle hh;
    struct km_admission_entry *prev; /* in the list of watched entries */
    struct km_admission_entry *next;
    bool is_watched;
    bool is_unauthenticated; /* counts towards the limits */
    bool is_active;          /* has begun a valid handshake */
    bool is_removed;
};

struct km_admission {
    pthread_mutex_t lock;
    pthread_cond_t empty;               /* signaled when the last entry is removed */
    struct km_admission_entry *entries; /* by id */
    struct km_admission_entry *watched; /* the entries that have a deadline, oldest first */
    unsigned n_unauthenticated;
    unsigned unauthenticated_max;
    unsigned unauthenticated_per_source;
    uint32_t last_id;
};

/* Initializes `admission` with the two limits on unauthenticated connections. */
void km_admission_init(struct km_admission *admission, unsigned unauthenticated_max,
                       unsigned unauthenticated_per_source);

/* All entries must have been removed. */
void km_admission_fini(struct km_admission *admission);

/* Adds a new, unauthenticated connection. At a limit, another one is evicted: `*ret_victim` is then
 * its id, which the caller passes to km_admission_close, and otherwise 0. Returns false, without
 * adding `entry`, if no connection can be evicted or memory is short. */
bool km_admission_add(struct km_admission *admission, struct km_admission_entry *entry,
                      uint32_t *ret_victim);

/* Removes an entry whose pipe has ended. Later calls for it have no effect. */
void km_admission_remove(struct km_admission *admission, struct km_admission_entry *entry);

/* Records that the connection has begun a valid handshake, which protects it from eviction during
 * its first second. */
void km_admission_mark_active(struct km_admission *admission, struct km_admission_entry *entry);

/* Undoes km_admission_mark_active, so that the connection is among the first to be evicted. */
void km_admission_mark_idle(struct km_admission *admission, struct km_admission_entry *entry);

/* Stops counting the connection as unauthenticated, and cancels its deadline. */
void km_admission_exempt(struct km_admission *admission, struct km_admission_entry *entry);

/* Sets the deadline of an exempt connection; 0 cancels it. */
void km_admission_set_deadline(struct km_admission *admission, struct km_admission_entry *entry,
                               int64_t deadline_ms);

/* Writes the ids of up to `max` connections whose deadline has passed to `ret`, and returns their
 * number. `*ret_unauthenticated` of them were unauthenticated. Each is reported once. */
size_t km_admission_take_expired(struct km_admission *admission, int64_t now_ms, uint32_t *ret,
                                 size_t max, size_t *ret_unauthenticated);

/* Closes the pipe of connection `id`, unless it has been removed. */
void km_admission_close(struct km_admission *admission, uint32_t id);

/* Closes the pipes of the entries for which `matches`, which runs under the lock, returns true. */
void km_admission_close_if(struct km_admission *admission,
                           bool (*matches)(const struct km_admission_entry *entry));

/* Closes all pipes, and waits until every entry is removed. No entry may be added meanwhile. */
void km_admission_close_all(struct km_admission *admission);

/* Returns the number of unauthenticated connections, and the number of all in `*ret_open`. */
unsigned km_admission_count(struct km_admission *admission, unsigned *ret_open);

#endif
