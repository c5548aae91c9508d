/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes fork() wait for threads that are running inside the module. Otherwise a child could
 * inherit an OpenSSL lock held by a thread that it does not have, and hang in its first
 * handshake.
 *
 * A thread is inside between enter and leave. It suspends around anything that may block, so
 * fork() never waits for the network. Only the module enters; in other programs, suspend and
 * resume do nothing. Any thread.
 */
#pragma once

#include <pthread.h>
#include <sys/types.h>

/* Marks this thread as inside, first waiting for any fork in progress. Not recursive. */
void km_fork_barrier_enter(void);

/* Marks this thread as outside. */
void km_fork_barrier_leave(void);

/* Leaves temporarily, before blocking on a socket, a sleep or a long-held lock. Does nothing if
 * this thread is not inside. */
void km_fork_barrier_suspend(void);

/* Re-enters after km_fork_barrier_suspend, waiting for any fork in progress. Preserves errno. */
void km_fork_barrier_resume(void);

/* Locks a mutex that another thread may hold across a request to a server. A fork is not delayed
 * while this thread waits for the mutex. */
void km_fork_barrier_lock(pthread_mutex_t *mutex);

/* The prepare handler for pthread_atfork: keeps threads from entering and waits until none is
 * inside. */
void km_fork_barrier_close(void);

/* The parent handler for pthread_atfork: lets threads enter again. */
void km_fork_barrier_open(void);

/* In a child, opens the barrier and forgets the parent's threads. */
void km_fork_barrier_reset(void);

/* Returns getpid(), with only one system call per process. */
pid_t km_cached_pid(void);
