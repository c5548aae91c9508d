/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts named threads that receive no signals, and has other small helpers for threads. A new
 * thread inherits the signal mask of its creator, so signals are blocked while it is created. Any
 * thread.
 */
#define _GNU_SOURCE /* pthread_setname_np, sched_getaffinity */
#include "server/util/thread.h"

#include <errno.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

void km_thread_block_signals(sigset_t *ret_old)
{
    sigset_t all;

    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, ret_old);
}

void km_thread_restore_signals(const sigset_t *old)
{
    pthread_sigmask(SIG_SETMASK, old, NULL);
}

struct start {
    char name[16];
    void *(*run)(void *);
    void *arg;
};

/* Naming another thread writes to /proc, which the sandbox forbids, so each thread names itself. */
static void *run_named(void *arg)
{
    const struct start start = *(struct start *)arg;

    free(arg);
    pthread_setname_np(pthread_self(), start.name);
    return start.run(start.arg);
}

bool km_thread_start(pthread_t *ret, const pthread_attr_t *attr, const char *name,
                     void *(*run)(void *), void *arg)
{
    struct start *start = malloc(sizeof(*start));
    sigset_t old;

    if (!start)
        return false;

    *start = (struct start){.run = run, .arg = arg};
    snprintf(start->name, sizeof(start->name), "%s", name);

    km_thread_block_signals(&old);
    int rv = pthread_create(ret, attr, run_named, start);
    km_thread_restore_signals(&old);

    if (rv != 0) {
        free(start);
        errno = rv;
    }

    return rv == 0;
}

unsigned km_core_count(void)
{
    static atomic_uint count;
    cpu_set_t allowed;

    if (count > 0)
        return count;

    /* The call fails if the machine has more cores than the set can hold. */
    if (sched_getaffinity(0, sizeof(allowed), &allowed) == 0)
        count = (unsigned)CPU_COUNT(&allowed);
    else
        count = (unsigned)sysconf(_SC_NPROCESSORS_ONLN);
    return count;
}

void km_cond_init_monotonic(pthread_cond_t *cond)
{
    pthread_condattr_t attr;

    pthread_condattr_init(&attr);
    pthread_condattr_setclock(&attr, CLOCK_MONOTONIC);
    pthread_cond_init(cond, &attr);
    pthread_condattr_destroy(&attr);
}
