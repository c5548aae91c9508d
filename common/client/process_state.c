/* SPDX-License-Identifier: Apache-2.0
 *
 * Fork safety of the connection pool. An application may fork while other threads are inside the
 * client. The child must not use the parent's TLS connections, which would reuse nonces, and
 * must not wait for a lock whose holder it does not have.
 *
 * Everything that the pool's lock protects is therefore in a structure that is tagged with a
 * pid, and a child creates its own. From the inherited one it uses the list of descriptors,
 * which is atomic, and the rest only if the lock was free at the time of the fork. Any thread.
 */
#include "common/client/pool_private.h"

#include "common/util/fork_barrier.h"

#include <openssl/ssl.h>
#include <stdlib.h>

struct km_process_state *km_process_state_new(void)
{
    struct km_process_state *process = calloc(1, sizeof(*process));
    if (!process)
        return NULL;

    process->pid = km_cached_pid();
    pthread_mutex_init(&process->lock, NULL);
    for (size_t i = 0; i < KM_HEDGING_KINDS; i++)
        km_batch_queue_init(&process->batch_queues[i]);
    return process;
}

void km_conn_free(struct km_conn *conn)
{
    if (!conn)
        return;
    if (conn->slot)
        atomic_store(conn->slot, 0);

    km_sp_close(&conn->sp);
    km_channel_free(conn->channel);
    free(conn);
}

/* Frees the idle connections, the tickets, and the state that `process` has inherited. */
static void free_contents(struct km_process_state *process)
{
    for (int i = 0; i < KM_SERVERS_MAX; i++) {
        for (struct km_conn *conn = KM_TAKE(process->idle[i]), *next; conn; conn = next) {
            next = conn->next;
            km_conn_free(conn);
        }

        SSL_SESSION_free(KM_TAKE(process->ticket[i]));
    }

    km_process_state_free(KM_TAKE(process->inherited));
}

void km_process_state_free(struct km_process_state *process)
{
    if (!process)
        return;

    free_contents(process);
    for (struct km_fd_block *block = process->fds.next, *next; block; block = next) {
        next = block->next;
        free(block);
    }

    pthread_mutex_destroy(&process->lock);
    free(process);
}

_Atomic uint64_t *km_process_state_add_fd(struct km_process_state *process, const struct km_sp *sp)
{
    uint64_t entry = (uint64_t)sp->inode << 32 | (uint32_t)sp->fd;

    for (struct km_fd_block *block = &process->fds;; block = atomic_load(&block->next)) {
        for (int i = 0; i < KM_FDS_PER_BLOCK; i++) {
            uint64_t empty = 0;
            if (atomic_load(&block->fd[i]) == 0 &&
                atomic_compare_exchange_strong(&block->fd[i], &empty, entry))
                return &block->fd[i];
        }

        if (atomic_load(&block->next))
            continue;

        struct km_fd_block *more = calloc(1, sizeof(*more));
        struct km_fd_block *none = NULL;
        if (!more)
            return NULL;

        if (!atomic_compare_exchange_strong(&block->next, &none, more))
            free(more);
    }
}

/* Closes the parent's sockets, unless the application has done so, and takes over its TLS tickets
 * if `old` is consistent. */
static void inherit(struct km_process_state *process, struct km_process_state *old)
{
    bool is_consistent = pthread_mutex_trylock(&old->lock) == 0;
    if (is_consistent) {
        pthread_mutex_lock(&process->lock);
        for (int i = 0; i < KM_SERVERS_MAX; i++)
            if (!process->ticket[i])
                process->ticket[i] = KM_TAKE(old->ticket[i]);

        pthread_mutex_unlock(&process->lock);
    }

    for (struct km_fd_block *block = &old->fds; block; block = atomic_load(&block->next)) {
        for (int i = 0; i < KM_FDS_PER_BLOCK; i++) {
            uint64_t entry = atomic_exchange(&block->fd[i], 0);
            if (entry != 0)
                km_sp_close(&(struct km_sp){.fd = (int)entry, .inode = (uint32_t)(entry >> 32)});
        }
    }

    if (!is_consistent)
        return; /* `old` was being modified during the fork, so it is leaked */

    pthread_mutex_unlock(&old->lock);
    free_contents(old);

    /* Other threads may be about to read old->pid, so `old` itself lives as long as `process`. */
    pthread_mutex_lock(&process->lock);
    process->inherited = old;
    pthread_mutex_unlock(&process->lock);
}

struct km_process_state *km_process_state_get(_Atomic(struct km_process_state *) *at)
{
    struct km_process_state *process = atomic_load(at);
    pid_t pid = km_cached_pid();

    if (process->pid == pid)
        return process;

    struct km_process_state *created = km_process_state_new();
    if (!created)
        return NULL;
    if (!atomic_compare_exchange_strong(at, &process, created)) {
        km_process_state_free(created);
        return process; /* another thread of this child was faster */
    }

    inherit(created, process);
    return created;
}
