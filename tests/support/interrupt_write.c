/* SPDX-License-Identifier: Apache-2.0
 *
 * An LD_PRELOAD library that interrupts a command at its Nth file-modifying call. See
 * tests/support/fixture/interrupt.py. The environment configures it:
 *
 *     INTERRUPT_COUNTER  a file that grows by one byte per call, shared by the command's processes
 *     INTERRUPT_AT       N, from 1
 *     INTERRUPT_ERRNO    the error of that call; 0 kills the process and its session leader instead
 *     INTERRUPT_NO_TMPFILE  if set, O_TMPFILE is not supported, as on NFS
 *     INTERRUPT_SENDS    if set, each message to a server counts as a call too
 *
 * SoftHSMv2's token directory stands for the inside of a device, so calls on it are not counted.
 * Nor are those on gcov's counter files. Writes through stdio do not pass through these functions.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

/* Returns the number of this call, or 0 if calls cannot be counted. */
static long count_call(void)
{
    const char *counter = getenv("INTERRUPT_COUNTER");
    long number = 0;

    int fd = counter ? REAL(open)(counter, O_WRONLY | O_APPEND | O_CLOEXEC) : -1;

    if (fd < 0)
        return 0;

    if (REAL(write)(fd, ".", 1) == 1)
        number = lseek(fd, 0, SEEK_CUR);
    close(fd);
    return number;
}

/* Returns true, with errno set, if this call on `path` must fail. */
static bool fails_on_path(const char *path)
{
    if (strstr(path, "/tokens/") || strstr(path, ".gcda") || strncmp(path, "/memfd:", 7) == 0)
        return false;

    long number = count_call();
    if (number == 0 || number != atol(getenv("INTERRUPT_AT")))
        return false;

    errno = atoi(getenv("INTERRUPT_ERRNO"));
    if (errno == 0) {
        kill(getsid(0), SIGKILL);
        kill(getpid(), SIGKILL);
    }

    return true;
}

static bool fails_on_fd(int fd)
{
    char name[32];
    char path[PATH_MAX] = "";
    struct stat st;

    if (fstat(fd, &st) != 0 || !(S_ISREG(st.st_mode) || S_ISDIR(st.st_mode)))
        return false;

    snprintf(name, sizeof(name), "/proc/self/fd/%d", fd);
    return readlink(name, path, sizeof(path) - 1) > 0 && path[0] == '/' && fails_on_path(path);
}

#define WRAP(type, name, parameters, arguments, fails) \
    type name parameters                               \
    {                                                  \
        return fails ? -1 : REAL(name) arguments;      \
    }

WRAP(ssize_t, write, (int fd, const void *data, size_t n), (fd, data, n), fails_on_fd(fd))
WRAP(ssize_t, pwrite, (int fd, const void *data, size_t n, off_t at), (fd, data, n, at),
     fails_on_fd(fd))
WRAP(ssize_t, pwrite64, (int fd, const void *data, size_t n, off64_t at), (fd, data, n, at),
     fails_on_fd(fd))
WRAP(int, ftruncate, (int fd, off_t len), (fd, len), fails_on_fd(fd))
WRAP(int, ftruncate64, (int fd, off64_t len), (fd, len), fails_on_fd(fd))
WRAP(int, fsync, (int fd), (fd), fails_on_fd(fd))
WRAP(int, fdatasync, (int fd), (fd), fails_on_fd(fd))
WRAP(int, fchmod, (int fd, mode_t mode), (fd, mode), fails_on_fd(fd))
WRAP(int, mkostemp, (char *path, int flags), (path, flags), fails_on_path(path))
WRAP(int, mkdir, (const char *path, mode_t mode), (path, mode), fails_on_path(path))
WRAP(int, rmdir, (const char *path), (path), fails_on_path(path))
WRAP(int, unlink, (const char *path), (path), fails_on_path(path))
WRAP(int, unlinkat, (int dir, const char *path, int flags), (dir, path, flags), fails_on_path(path))
WRAP(int, link, (const char *from, const char *to), (from, to), fails_on_path(to))
WRAP(int, linkat, (int a, const char *from, int b, const char *to, int flags),
     (a, from, b, to, flags), fails_on_path(to))
WRAP(int, rename, (const char *from, const char *to), (from, to), fails_on_path(to))
WRAP(int, renameat, (int a, const char *from, int b, const char *to), (a, from, b, to),
     fails_on_path(to))
WRAP(int, renameat2, (int a, const char *from, int b, const char *to, unsigned flags),
     (a, from, b, to, flags), fails_on_path(to))
WRAP(ssize_t, sendmsg, (int fd, const struct msghdr *message, int flags), (fd, message, flags),
     getenv("INTERRUPT_SENDS") && fails_on_path("socket"))

static int open_file(int dir, const char *path, int flags, va_list rest)
{
    bool creates = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE;
    mode_t mode = creates ? va_arg(rest, mode_t) : 0;

    if ((flags & O_TMPFILE) == O_TMPFILE && getenv("INTERRUPT_NO_TMPFILE")) {
        errno = EOPNOTSUPP;
        return -1;
    }

    if ((creates || (flags & O_TRUNC)) && fails_on_path(path))
        return -1;
    return REAL(openat64)(dir, path, flags, mode);
}

#define WRAP_OPEN(name, parameters, dir)            \
    int name parameters                             \
    {                                               \
        va_list rest;                               \
        va_start(rest, flags);                      \
        int fd = open_file(dir, path, flags, rest); \
        va_end(rest);                               \
        return fd;                                  \
    }

WRAP_OPEN(open, (const char *path, int flags, ...), AT_FDCWD)
WRAP_OPEN(open64, (const char *path, int flags, ...), AT_FDCWD)
WRAP_OPEN(openat, (int dir, const char *path, int flags, ...), dir)
WRAP_OPEN(openat64, (int dir, const char *path, int flags, ...), dir)
