/* SPDX-License-Identifier: Apache-2.0
 *
 * The state that pool.c, pool_addresses.c and pool_health.c share.
 */
#ifndef KM_COMMON_CLIENT_POOL_PRIVATE_H
#define KM_COMMON_CLIENT_POOL_PRIVATE_H

#include "common/client/process_state.h"

#include <openssl/ssl.h>

/* What the pool knows about one address of a server. */
struct km_pool_entry {
    atomic_llong avoid_until;
    atomic_llong no_hsm_until;
    atomic_llong busy_until;
    atomic_uint n_failures; /* consecutive */
    atomic_int lateness;
    atomic_bool is_unreachable; /* the last dial failed or was overtaken */
    atomic_bool is_near;        /* in the client's zone */
    atomic_uint rtt_us;         /* 0 if unknown */

    /* A server that announces another address than the configured one has two entries. */
    _Atomic(struct km_pool_entry *) configured; /* in the announced entry; otherwise NULL */
    _Atomic(struct km_pool_entry *) announced;  /* in the configured entry; otherwise NULL */

    /* Protected by the lock of the process state. */
    struct km_address_list addresses;
    int64_t next_lookup_ms;
    bool has_lookup_failed;
};

struct km_pool {
    struct km_client_conf *conf;  /* its servers are replaced under the lock of `process` */
    _Atomic(struct km_tls *) tls; /* replaced under the lock of `process` */
    _Atomic(struct km_process_state *) process;
    struct km_pool_entry servers[KM_SERVERS_MAX];
};

/* Returns this process's state with its lock held, or NULL if out of memory. */
static inline struct km_process_state *km_pool_lock(struct km_pool *pool)
{
    struct km_process_state *process = km_process_state_get(&pool->process);

    if (process)
        pthread_mutex_lock(&process->lock);
    return process;
}

/* For KM_CLEANUP: undoes km_pool_lock. */
static inline void km_pool_unlockp(struct km_process_state **process)
{
    if (*process)
        pthread_mutex_unlock(&(*process)->lock);
}

/* Keeps the ticket and the connections of `server` from being reused. Requires the lock. */
static inline void km_pool_begin_generation(struct km_process_state *process, unsigned server)
{
    SSL_SESSION_free(process->ticket[server]);
    process->ticket[server] = NULL;
    process->generation[server]++;
}

/* Records that a hedged request has overtaken `server`. Returns true if it is avoided now. */
bool km_pool_note_late(struct km_pool *pool, unsigned server);

#endif
