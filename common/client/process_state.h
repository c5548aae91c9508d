/* SPDX-License-Identifier: Apache-2.0
 *
 * The part of a connection pool that belongs to one process and is replaced after fork().
 * Private to the pool. Any thread.
 */
#ifndef KM_COMMON_CLIENT_PROCESS_STATE_H
#define KM_COMMON_CLIENT_PROCESS_STATE_H

#include "common/client/batch.h"
#include "common/client/pool.h"

#include <pthread.h>
#include <sys/types.h>

#define KM_FDS_PER_BLOCK 64
#define KM_IDLE_CONTEXTS_MAX 64 /* idle connections kept per server */

struct km_fd_block {
    _Atomic uint64_t fd[KM_FDS_PER_BLOCK]; /* km_sp.inode << 32 | km_sp.fd; 0: free */
    _Atomic(struct km_fd_block *) next;
};

struct km_process_state {
    pid_t pid;
    pthread_mutex_t lock; /* protects idle, n_idle, ticket and generation */
    struct km_conn *idle[KM_SERVERS_MAX];
    unsigned n_idle[KM_SERVERS_MAX];
    SSL_SESSION *ticket[KM_SERVERS_MAX];
    unsigned generation[KM_SERVERS_MAX];
    struct km_batch_queue batch_queues[KM_HEDGING_KINDS];
    struct km_fd_block fds; /* updated without the lock, so that a child can always read it */
};

/* Returns an empty state for this process, or NULL if out of memory. */
struct km_process_state *km_process_state_new(void);

/* Closes the idle connections and frees `process`, which may be NULL. */
void km_process_state_free(struct km_process_state *process);

/* Returns the state in `*at`, replacing it first if it was inherited through fork(). Returns
 * NULL if out of memory. */
struct km_process_state *km_process_state_get(_Atomic(struct km_process_state *) *at);

/* Records the descriptor of `sp` and returns its slot, or NULL if out of memory. */
_Atomic uint64_t *km_process_state_add_fd(struct km_process_state *process, const struct km_sp *sp);

#endif
