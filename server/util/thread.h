/* SPDX-License-Identifier: Apache-2.0
 *
 * Threads of the server that no signal is delivered to: those are the main thread's.
 */
#ifndef KM_UTIL_THREAD_H
#define KM_UTIL_THREAD_H

#include <pthread.h>
#include <signal.h>
#include <stdbool.h>

/* Threads that a library starts between these two get no signals either. */
void km_thread_block_signals(sigset_t *ret_old);
void km_thread_restore_signals(const sigset_t *old);

/* Starts `run` with `arg` on a thread called `name` (at most 15 characters). `attr` may be NULL.
 * False, with errno: it was not started. */
bool km_thread_start(pthread_t *ret, const pthread_attr_t *attr, const char *name,
                     void *(*run)(void *), void *arg);

#endif
