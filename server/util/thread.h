/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts server threads with all signals blocked, so that only the main thread receives signals.
 */
#pragma once

#include <pthread.h>
#include <signal.h>
#include <stdbool.h>

/* A thread that was started on demand ends after this long without work. */
#define KM_THREAD_IDLE_MS 3000

/* Blocks all signals in this thread and saves the previous mask. Threads that a library starts
 * afterwards inherit the blocked signals. */
void km_thread_block_signals(sigset_t *ret_old);

/* Restores the mask that km_thread_block_signals saved. */
void km_thread_restore_signals(const sigset_t *old);

/* Starts a thread named `name` (at most 15 characters) that calls `run` with `arg`. `attr` may
 * be NULL. Returns false and sets errno on failure. */
bool km_thread_start(pthread_t *ret, const pthread_attr_t *attr, const char *name,
                     void *(*run)(void *), void *arg);

/* Returns the number of cores on which the process could run when this was first called. A cpuset
 * or an affinity mask makes that less than the machine has. */
unsigned km_core_count(void);

/* Initializes a condition variable whose timed waits use CLOCK_MONOTONIC. */
void km_cond_init_monotonic(pthread_cond_t *cond);
