/* SPDX-License-Identifier: Apache-2.0
 *
 * The module lock; see lock.h. Any thread.
 */
#include "module/core/lock.h"

#include <pthread.h>

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

void km_module_lock(void)
{
    pthread_mutex_lock(&lock);
}

void km_module_unlock(void)
{
    pthread_mutex_unlock(&lock);
}

void km_module_unlockp(const int *guard)
{
    (void)guard;
    km_module_unlock();
}

void km_module_lock_after_fork(void)
{
    lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
}
