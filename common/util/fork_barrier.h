/* SPDX-License-Identifier: Apache-2.0
 *
 * fork() waits for threads that are inside this library, but never for a network: else a child
 * could inherit a lock of OpenSSL's (its random generator's, its tables') in the hands of a thread
 * that it does not have, and hang in its first handshake.
 *
 * A thread is inside between enter and leave; around whatever may block it steps out (wait,
 * resume). Only the module does any of this: where nobody entered (the CLI, tests) all of it is a
 * comparison. Any thread.
 */
#ifndef KM_COMMON_UTIL_FORK_BARRIER_H
#define KM_COMMON_UTIL_FORK_BARRIER_H

#include <pthread.h>
#include <sys/types.h>

/* This thread is inside, until leave. Not recursive. */
void km_fork_barrier_enter(void);
void km_fork_barrier_leave(void);

/* This thread is about to block: on a socket, a sleep, a lock that is held while others block. No
 * effect if it is not inside. */
void km_fork_barrier_suspend(void);
/* And goes on, once no fork is under way. errno is kept. */
void km_fork_barrier_resume(void);

/* Locks a mutex that another thread may hold across a request to a server. A fork is not delayed
 * while this thread waits for the mutex. */
void km_fork_barrier_lock(pthread_mutex_t *mutex);

/* For pthread_atfork: waits until nobody is inside and keeps everybody out; lets them in again; and
 * in a child, or what turned out to be one, forgets the threads that it does not have. */
void km_fork_barrier_close(void);
void km_fork_barrier_open(void);
void km_fork_barrier_reset(void);

/* getpid, but the kernel is asked once in each process: a system call costs as much as all else
 * that a call of ours does besides its cryptography. */
pid_t km_cached_pid(void);

#endif
