/* SPDX-License-Identifier: Apache-2.0
 *
 * A library that is preloaded into keymootd to inject disk and clock faults. It is controlled
 * through the 4 KiB file $FAULT_INJECTOR_FILE, which it maps. The file has up to four lines:
 *
 *   GENERATION CALL EFFECT EVERY FILE        for example "7 sync error:5 1 raft.db"
 *
 *   GENERATION  the file is parsed again when this number changes in the first line
 *   CALL        sync, write, read or open; or a clock, wall or boot
 *   EFFECT      error:ERRNO, delay:MS, short:BYTES (short write), shift:MS or drift:PERMILLE
 *   EVERY       the fault affects every EVERY-th matching call
 *   FILE        optional; only paths that contain this text match
 *
 * The number of injected faults is written as text at offset 2048. The wrappers run on any
 * thread.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { MAP_LEN = 4096, COUNT_OFFSET = 2048, FAULTS_MAX = 4 };

static struct fault {
    char call[8];
    char effect[8];
    char file[64];
    long number;
    unsigned every;
    atomic_uint n;
} faults[FAULTS_MAX];
static atomic_int n_faults;
static char *map;
static atomic_uint n_injected;
static atomic_long generation;
static pthread_mutex_t reload_lock = PTHREAD_MUTEX_INITIALIZER;

#define REAL(type, name, args) static type(*real_##name) args
REAL(int, fsync, (int));
REAL(int, fdatasync, (int));
REAL(ssize_t, write, (int, const void *, size_t));
REAL(ssize_t, writev, (int, const struct iovec *, int));
REAL(ssize_t, pwrite64, (int, const void *, size_t, off64_t));
REAL(ssize_t, pread64, (int, void *, size_t, off64_t));
REAL(int, open64, (const char *, int, ...));
REAL(int, clock_gettime, (clockid_t, struct timespec *));

/* May run before start(), because the constructors of other libraries read the clock. */
static void find_real(void)
{
#define FIND(name) *(void **)&real_##name = dlsym(RTLD_NEXT, #name)
    if (real_clock_gettime)
        return;

    FIND(fsync);
    FIND(fdatasync);
    FIND(write);
    FIND(writev);
    FIND(pwrite64);
    FIND(pread64);
    FIND(open64);
    FIND(clock_gettime);
}

__attribute__((constructor)) static void start(void)
{
    find_real();
    const char *path = getenv("FAULT_INJECTOR_FILE");
    int fd = path ? real_open64(path, O_RDWR | O_CLOEXEC) : -1;
    void *at = fd < 0 ? MAP_FAILED : mmap(NULL, MAP_LEN, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);

    if (at == MAP_FAILED) {
        fputs("fault_injector: FAULT_INJECTOR_FILE must name a 4096-byte file\n", stderr);
        _exit(1);
    }

    close(fd);
    map = at;
}

static void reload_faults(long now)
{
    char text[COUNT_OFFSET];

    pthread_mutex_lock(&reload_lock);
    if (atomic_load(&generation) != now) {
        int n = 0;
        long ignored;
        memcpy(text, map, sizeof(text) - 1);
        text[sizeof(text) - 1] = 0;
        char *rest = NULL;
        atomic_store(&n_faults, 0);
        for (char *line = strtok_r(text, "\n", &rest); line && n < FAULTS_MAX;
             line = strtok_r(NULL, "\n", &rest)) {
            struct fault *f = &faults[n];
            memset(f, 0, sizeof(*f));
            n += sscanf(line, "%ld %7s %7[^:]:%ld %u %63s", &ignored, f->call, f->effect,
                        &f->number, &f->every, f->file) >= 5;
        }

        atomic_store(&n_faults, n);
        atomic_store(&generation, now);
    }

    pthread_mutex_unlock(&reload_lock);
}

/* Returns the fault to inject into this call, or NULL. If `fd` is -1, `path` is matched instead. */
static const struct fault *match_fault(const char *call, int fd, const char *path)
{
    find_real();
    char name[PATH_MAX] = "";
    char link[64];
    if (!map)
        return NULL;

    long now = atol(map);
    if (now != atomic_load(&generation))
        reload_faults(now);

    for (int i = 0; i < atomic_load(&n_faults); i++) {
        struct fault *f = &faults[i];
        if (strcmp(f->call, call))
            continue;
        if (f->file[0] && fd >= 0 && !name[0]) {
            snprintf(link, sizeof(link), "/proc/self/fd/%d", fd);
            ssize_t len = readlink(link, name, sizeof(name) - 1);
            name[len > 0 ? len : 0] = 0;
        }

        if (f->file[0] && !strstr(path ? path : name, f->file))
            continue;
        if (atomic_fetch_add(&f->n, 1) % f->every)
            continue;

        snprintf(map + COUNT_OFFSET, 32, "%u\n", atomic_fetch_add(&n_injected, 1) + 1);
        return f;
    }

    return NULL;
}

/* Applies a delay or error fault. Returns false, with errno set, if the call must fail. */
static bool apply_fault(const struct fault *f)
{
    if (!f)
        return true;
    if (!strcmp(f->effect, "delay"))
        usleep((useconds_t)f->number * 1000);
    if (strcmp(f->effect, "error"))
        return true;

    errno = (int)f->number;
    return false;
}

static size_t write_length(const struct fault *f, size_t len)
{
    return f && !strcmp(f->effect, "short") && (size_t)f->number < len ? (size_t)f->number : len;
}

int fsync(int fd)
{
    return apply_fault(match_fault("sync", fd, NULL)) ? real_fsync(fd) : -1;
}

int fdatasync(int fd)
{
    return apply_fault(match_fault("sync", fd, NULL)) ? real_fdatasync(fd) : -1;
}

ssize_t write(int fd, const void *data, size_t len)
{
    const struct fault *f = match_fault("write", fd, NULL);
    return apply_fault(f) ? real_write(fd, data, write_length(f, len)) : -1;
}

ssize_t writev(int fd, const struct iovec *parts, int n)
{
    return apply_fault(match_fault("write", fd, NULL)) ? real_writev(fd, parts, n) : -1;
}

ssize_t pwrite64(int fd, const void *data, size_t len, off64_t at)
{
    const struct fault *f = match_fault("write", fd, NULL);
    return apply_fault(f) ? real_pwrite64(fd, data, write_length(f, len), at) : -1;
}

ssize_t pwrite(int fd, const void *data, size_t len, off_t at)
{
    return pwrite64(fd, data, len, at);
}

ssize_t pread64(int fd, void *data, size_t len, off64_t at)
{
    return apply_fault(match_fault("read", fd, NULL)) ? real_pread64(fd, data, len, at) : -1;
}

ssize_t pread(int fd, void *data, size_t len, off_t at)
{
    return pread64(fd, data, len, at);
}

int open64(const char *path, int flags, ...)
{
    va_list args;
    va_start(args, flags);

    mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(args, mode_t) : 0;
    va_end(args);
    return apply_fault(match_fault("open", -1, path)) ? real_open64(path, flags, mode) : -1;
}

int open(const char *path, int flags, ...)
{
    va_list args;
    va_start(args, flags);

    mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(args, mode_t) : 0;
    va_end(args);
    return open64(path, flags, mode);
}

int clock_gettime(clockid_t clock, struct timespec *ret)
{
    static atomic_llong drift_from;

    find_real();
    int rc = real_clock_gettime(clock, ret);
    bool is_wall = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    if (rc)
        return rc;

    const struct fault *f = match_fault(is_wall ? "wall" : "boot", -1, "");
    if (!f)
        return rc;

    long long ns = ret->tv_sec * 1000000000LL + ret->tv_nsec;
    long long none = 0;
    if (!strcmp(f->effect, "drift")) {
        atomic_compare_exchange_strong(&drift_from, &none, ns);
        ns += (ns - atomic_load(&drift_from)) / 1000 * f->number;
    } else {
        ns += f->number * 1000000LL;
    }

    ret->tv_sec = ns / 1000000000LL;
    ret->tv_nsec = ns % 1000000000LL;
    return 0;
}

int gettimeofday(struct timeval *restrict ret, void *restrict zone)
{
    struct timespec ts;

    (void)zone;
    clock_gettime(CLOCK_REALTIME, &ts);
    ret->tv_sec = ts.tv_sec;
    ret->tv_usec = ts.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *ret)
{
    struct timespec ts;

    clock_gettime(CLOCK_REALTIME, &ts);
    if (ret)
        *ret = ts.tv_sec;
    return ts.tv_sec;
}
