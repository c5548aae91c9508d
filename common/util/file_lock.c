/* SPDX-License-Identifier: Apache-2.0
 *
 * Anyone who can open a file or a directory can lock it. So the lock of NAME is flock(2) on a file
 * .NAME.keymoot-lock, which only the writers of the directory can open. Its holder removes it. One
 * that a killed process has left is unlocked, and the next holder takes it over.
 */
#include "config.h"

#include "common/util/file_lock.h"

#include "common/util/clock.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#define LOCK_NAME ".%.200s.keymoot-lock"
#define OPEN_FLAGS (O_RDWR | O_NOFOLLOW | O_NONBLOCK | O_NOCTTY | O_CLOEXEC)
#define POLL_US 1000

/* Root and an application may both renew the application's certificate. If this fails, the others
 * wait until the lock file is gone. The unit of keymootd forbids fchown, so it is avoided. */
static void share_with_writers(int fd, const char *path)
{
    char copy[PATH_MAX];
    struct stat directory;
    mode_t mode = 0;

    snprintf(copy, sizeof(copy), "%s", path);
    if (stat(dirname(copy), &directory) != 0)
        return;

    /* With the sticky bit, the others cannot replace this user's files. */
    if (!(directory.st_mode & S_ISVTX)) {
        if (directory.st_mode & S_IWOTH)
            mode = 0666;
        else if ((directory.st_mode & S_IWGRP) &&
                 (directory.st_gid == getegid() || fchown(fd, (uid_t)-1, directory.st_gid) == 0))
            mode = 0660;
    }

    if (mode != 0)
        (void)fchmod(fd, mode);
    if (geteuid() == 0 && directory.st_uid != 0)
        (void)!fchown(fd, directory.st_uid, (gid_t)-1);
}

/* Errors: KM_ERR_BUSY; KM_ERR_IO, with errno set. */
static enum km_err try_lock(struct km_file_lock *lock)
{
    struct stat named;
    struct stat held;

    KM_CLEANUP(km_closep) int fd = open(lock->path, OPEN_FLAGS | O_CREAT | O_EXCL, 0600);
    if (fd < 0 && errno != EEXIST)
        return KM_ERR_IO;

    if (fd >= 0)
        share_with_writers(fd, lock->path);
    else
        fd = open(lock->path, OPEN_FLAGS);

    if (fd < 0 || flock(fd, LOCK_EX | LOCK_NB) != 0)
        return errno == EWOULDBLOCK || errno == ENOENT || errno == EACCES ? KM_ERR_BUSY : KM_ERR_IO;

    /* The previous holder may have removed the file since it was opened. */
    if (fstat(fd, &held) != 0 || lstat(lock->path, &named) != 0 || held.st_ino != named.st_ino)
        return KM_ERR_BUSY;

    lock->is_held = true;
    lock->fd = fd;
    fd = -1; /* NOLINT(clang-analyzer-deadcode.DeadStores): it keeps the cleanup from closing it */
    return KM_OK;
}

enum km_err km_file_lock(struct km_file_lock *lock, const char *path, const char *name,
                         unsigned wait_s, struct km_error *error)
{
    const int64_t until_ms = km_now_ms() + (int64_t)wait_s * 1000;
    const char *slash = strrchr(path, '/');
    const char *base = slash ? slash + 1 : path;
    enum km_err err;

    if (snprintf(lock->path, PATH_MAX, "%.*s" LOCK_NAME, (int)(base - path), path, base) >=
        PATH_MAX)
        return km_fail(error, KM_ERR_IO, "cannot lock %s: %s", name, strerror(ENAMETOOLONG));

    while ((err = try_lock(lock)) == KM_ERR_BUSY && km_now_ms() < until_ms)
        usleep(POLL_US);

    if (err == KM_ERR_BUSY)
        return km_fail(error, KM_ERR_TIMEOUT,
                       "another program keeps %s locked, so it was left as it is" KM_REMEDY
                       "try again, or remove " LOCK_NAME
                       " from its directory if no keymoot program is running",
                       name, base);
    if (!err)
        return KM_OK;

    const char *cause = strerror(errno);
    struct stat st;

    if (lstat(lock->path, &st) == 0)
        return km_fail(error, err,
                       "cannot lock %s: cannot use " LOCK_NAME " in its directory: %s" KM_REMEDY
                       "remove that if no keymoot program is running",
                       name, base, cause);
    return km_fail(error, err, "cannot write %s: %s", name, cause);
}

void km_file_unlock(struct km_file_lock *lock)
{
    if (!lock->is_held)
        return;

    unlink(lock->path);
    close(lock->fd);
    lock->is_held = false;
}
