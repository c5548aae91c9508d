/* SPDX-License-Identifier: Apache-2.0
 *
 * Replaces the pwrite in SQLite's table of system calls with one that retries while the disk is
 * full. A transaction therefore pauses and later resumes, without seeing an error. Aborting it
 * instead would require undoing every change to the writer's state, and exiting would require a
 * restart. Writes run on the storage thread; the flags may be used on any thread.
 */
#include "server/disk/disk_full.h"

#include "common/util/array.h"
#include "common/util/log.h"

#include <errno.h>
#include <sqlite3.h>
#include <stdatomic.h>
#include <unistd.h>

#define RETRY_US 100000

static atomic_bool is_waiting;
static atomic_bool is_waiting_disabled = true;

bool km_disk_is_full(void)
{
    return atomic_load_explicit(&is_waiting, memory_order_relaxed);
}

void km_disk_full_stop_waiting(void)
{
    atomic_store(&is_waiting_disabled, true);
}

ssize_t km_disk_full_pwrite(int fd, const void *data, size_t len, off_t at)
{
    ssize_t n;

    while ((n = pwrite(fd, data, len, at)) < 0 && (errno == ENOSPC || errno == EDQUOT) &&
           !atomic_load(&is_waiting_disabled)) {
        if (!atomic_exchange(&is_waiting, true))
            km_log(KM_LOG_ERROR,
                   "raft: no space left on the disk: this server is paused until space is freed");
        usleep(RETRY_US);
        errno = ENOSPC;
    }

    if (n >= 0 && atomic_load_explicit(&is_waiting, memory_order_relaxed) &&
        atomic_exchange(&is_waiting, false))
        km_log(KM_LOG_WARN, "raft: disk space is available again; this server resumes");
    return n;
}

void km_disk_full_enable_waiting(void)
{
    static const char *const calls[] = {
        /* SQLite uses one of these, depending on how it was built. */
        "pwrite", "pwrite64"};
    sqlite3_vfs *vfs = sqlite3_vfs_find(NULL);

    atomic_store(&is_waiting_disabled, false);
    for (size_t i = 0; vfs && vfs->iVersion >= 3 && i < KM_COUNT(calls); i++)
        if (vfs->xGetSystemCall(vfs, calls[i]))
            (void)vfs->xSetSystemCall(vfs, calls[i],
                                      (sqlite3_syscall_ptr)(void (*)(void))km_disk_full_pwrite);
}
