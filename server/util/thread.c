/* SPDX-License-Identifier: Apache-2.0
 *
 * A new thread inherits the signal mask of its creator, so signals are blocked while it is
 * created. Any thread.
 */
#define _GNU_SOURCE /* pthread_setname_np */
#include "server/util/thread.h"

#include <errno.h>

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

bool km_thread_start(pthread_t *ret, const pthread_attr_t *attr, const char *name,
                     void *(*run)(void *), void *arg)
{
    sigset_t old;

    km_thread_block_signals(&old);
    int rv = pthread_create(ret, attr, run, arg);
    km_thread_restore_signals(&old);

    if (rv == 0)
        pthread_setname_np(*ret, name);
    else
        errno = rv;
    return rv == 0;
}
