/* SPDX-License-Identifier: Apache-2.0
 *
 * Who stands at the listener door: every pipe by its id, and those that have a deadline (strangers,
 * and messages that arrive in parts) in one list. Knows limits, no TLS.
 */
#ifndef KM_NET_ADMISSION_H
#define KM_NET_ADMISSION_H

#include "server/net/client_listener.h"
#include "server/net/listener.h"
#include "server/util/log_limiter.h"

#include <stdatomic.h>

struct km_connection {
    struct km_connection *next; /* in the table */
    struct km_connection *watch_prev, *watch_next;
    bool is_watched, is_unauthenticated, has_spoken; /* under the admission's lock */
    bool is_gone; /* its pipe is, while others still hold references; the same */
    int64_t born_ms, deadline;
    uint32_t id; /* given by the admission */
    struct km_pipe *pipe;
    struct km_source source;
    char text[KM_SOURCE_TEXT_MAX];
    atomic_int refs;

    /* Belong to whoever has the pipe's message in work: one at a time. */
    bool is_closing, is_known;
    struct km_identity identity; /* valid once is_known */
    bool is_admitted;            /* charged to the identity's share of the connections */
    const char *refusal;         /* why the current request is being discarded; NULL: it is not */
    unsigned n_handshakes;
    struct km_channel *channel;
    uint8_t *whole; /* the parts of a request so far */
    size_t whole_len, whole_cap;
    uint8_t *rest; /* what is left of a reply */
    size_t rest_len, rest_at;
    void *owner;
};

#define KM_ADMISSION_BUCKETS 4096

struct km_admission {
    pthread_mutex_t lock;
    struct km_connection *table[KM_ADMISSION_BUCKETS];
    struct km_connection *oldest, *newest; /* watched, in order of coming */
    unsigned n_unauthenticated, n_open, unauthenticated_max, unauthenticated_per_source;
    uint32_t last_id;
    pthread_cond_t empty; /* n_open is 0 */
};

void km_admission_init(struct km_admission *admission, unsigned unauthenticated_max,
                       unsigned unauthenticated_per_source);
void km_admission_fini(struct km_admission *admission);

/* A stranger comes. If there are too many, the longest waiting one that has said nothing goes: its
 * id in `*ret_victim` (0: none), for km_admission_close; with nobody to go, the newcomer does:
 * false. On success the admission holds the conn's first reference. */
bool km_admission_add(struct km_admission *admission, struct km_connection *conn,
                      uint32_t *ret_victim);

/* Takes the conn out, together with the admission's reference, which is the caller's now; NULL if
 * it is gone. */
struct km_connection *km_admission_remove(struct km_admission *admission, uint32_t id);

/* A stranger has said something that makes sense. */
void km_admission_mark_active(struct km_admission *admission, struct km_connection *conn);
/* Undoes km_admission_mark_active, so that `conn` is among the first to be evicted. */
void km_admission_mark_idle(struct km_admission *admission, struct km_connection *conn);
/* No stranger any more. */
void km_admission_exempt(struct km_admission *admission, struct km_connection *conn);
/* Expects something of `conn` until `deadline` (0: no more). */
void km_admission_set_deadline(struct km_admission *admission, struct km_connection *conn,
                               int64_t deadline);

/* Up to `max` conns whose deadline has passed, by id; they are not reported again. */
size_t km_admission_take_expired(struct km_admission *admission, int64_t now, uint32_t *ret,
                                 size_t max, size_t *ret_unauthenticated);

/* Closes the pipe of conn `id`, if it is still there. */
void km_admission_close(struct km_admission *admission, uint32_t id);
/* Closes all, and waits until each of them was taken out. Nobody may be admitted any more. */
void km_admission_close_all(struct km_admission *admission);

unsigned km_admission_count(struct km_admission *admission, unsigned *ret_open);

#endif
