/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes fork() wait until no thread is changing shared state, and caches the pid across forks. The
 * fork barrier is a count of the threads inside and a flag that closes it. Entering and leaving
 * take one atomic operation each; the mutex is used only for waiting. A pthread rwlock would not
 * work, because it records its owner's thread id, which changes in the child.
 *
 * No thread is inside while the barrier is closed: an entering thread increments the count and
 * then reads the flag, while the forking thread sets the flag and then reads the count. Any
 * thread.
 */
#define _GNU_SOURCE /* MADV_WIPEONFORK */
#include "common/util/fork_barrier.h"

#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <sys/mman.h>
#include <unistd.h>

static atomic_uint n_inside;
static atomic_bool is_closed;
static pthread_t forking_thread; /* valid while is_closed */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t changed = PTHREAD_COND_INITIALIZER;
static __thread bool is_inside;
static __thread bool is_suspended;

/* pid_cache points to a page that the kernel zeroes in every child, or to no_cache, which stays
 * 0, if the kernel lacks MADV_WIPEONFORK. */
static _Atomic pid_t no_cache;
static _Atomic(_Atomic pid_t *) pid_cache;

static void notify_waiters(void)
{
    pthread_mutex_lock(&lock);
    pthread_cond_broadcast(&changed);
    pthread_mutex_unlock(&lock);
}

static void decrement_inside(void)
{
    if (atomic_fetch_sub(&n_inside, 1) == 1 && is_closed)
        notify_waiters();
}

/* Waits until the barrier opens. Returns false at once if this is the forking thread, which
 * happens when another library's fork handler calls the module. */
static bool wait_until_open(void)
{
    pthread_mutex_lock(&lock);
    while (is_closed && !pthread_equal(forking_thread, pthread_self()))
        pthread_cond_wait(&changed, &lock);

    bool is_forking_thread = is_closed && pthread_equal(forking_thread, pthread_self());
    pthread_mutex_unlock(&lock);
    return !is_forking_thread;
}

void km_fork_barrier_enter(void)
{
    for (;;) {
        atomic_fetch_add(&n_inside, 1);
        is_inside = !is_closed;
        if (is_inside)
            return;

        decrement_inside();
        if (!wait_until_open())
            return;
    }
}

void km_fork_barrier_leave(void)
{
    if (is_inside)
        decrement_inside();
    is_inside = false;
}

void km_fork_barrier_suspend(void)
{
    if (!is_inside)
        return;
    km_fork_barrier_leave();
    is_suspended = true;
}

void km_fork_barrier_resume(void)
{
    int saved_errno = errno;

    if (is_suspended)
        km_fork_barrier_enter();
    is_suspended = false;
    errno = saved_errno;
}

void km_fork_barrier_lock(pthread_mutex_t *mutex)
{
    if (pthread_mutex_trylock(mutex) == 0)
        return;

    km_fork_barrier_suspend();
    pthread_mutex_lock(mutex);
    km_fork_barrier_resume();
}

void km_fork_barrier_close(void)
{
    pthread_mutex_lock(&lock);
    while (is_closed) /* another thread is forking */
        pthread_cond_wait(&changed, &lock);
    forking_thread = pthread_self();
    is_closed = true;

    while (n_inside > 0)
        pthread_cond_wait(&changed, &lock);
    pthread_mutex_unlock(&lock);
}

void km_fork_barrier_open(void)
{
    is_closed = false;
    notify_waiters();
}

void km_fork_barrier_reset(void)
{
    lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    changed = (pthread_cond_t)PTHREAD_COND_INITIALIZER;
    n_inside = 0;
    is_closed = false;
    is_inside = is_suspended = false;
}

/* qemu-user 7 reports success for advice that it ignores, and a child would then use its parent's
 * TLS connections. Success therefore counts only if invalid advice is refused. */
static bool wipe_on_fork(void *page, size_t size)
{
    return madvise(page, size, MADV_WIPEONFORK) == 0 && madvise(page, size, -1) != 0;
}

static _Atomic pid_t *map_pid_cache(void)
{
    _Atomic pid_t *none = NULL;
    _Atomic pid_t *page =
        mmap(NULL, sizeof(*page), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    if (page != MAP_FAILED && wipe_on_fork(page, sizeof(*page)) &&
        atomic_compare_exchange_strong(&pid_cache, &none, page))
        return page;
    if (page != MAP_FAILED)
        munmap(page, sizeof(*page));
    if (!none) /* no other thread has set the cache */
        (void)atomic_compare_exchange_strong(&pid_cache, &none, &no_cache);
    return pid_cache;
}

pid_t km_cached_pid(void)
{
    _Atomic pid_t *cache = pid_cache;

    if (!cache)
        cache = map_pid_cache();
    pid_t pid = *cache;
    if (pid != 0)
        return pid;

    pid = getpid();
    if (cache != &no_cache)
        *cache = pid;
    return pid;
}
