/* SPDX-License-Identifier: Apache-2.0
 *
 * The simulated file system under the real storage layer, with one directory per server. SQLite
 * reaches it through a VFS, and the rest of server/disk through system calls that the linker
 * redirects (--wrap in tests/local.mk).
 *
 * Unsynced writes are tracked separately. They survive a killed process, as in a page cache. A
 * power failure keeps, tears or discards each of them independently.
 *
 * A process can end in the middle of an operation: it is killed before its n-th write, or it
 * calls km_disk_stop_process. Both cases longjmp back to process_run.
 */
#include "tests/sim/sim.h"

#include "server/disk/disk_sqlite.h"

#include <errno.h>
#include <fcntl.h>
#include <setjmp.h>
#include <sqlite3.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define FILES_MAX 8

/* The first simulated descriptor. Each directory's is followed by those of its files. */
#define FIRST_FD (1 << 20)
#define SECTOR 512

/* An unsynced write, or a truncation to `at`. */
struct change {
    struct change *next;
    bool is_truncation;
    size_t at;
    size_t len;
    size_t old_len; /* the previous file size */
    size_t n_old;   /* the number of bytes overwritten from `at` on */
    uint8_t data[]; /* the new bytes, then the old ones */
};
struct file {
    char name[24];
    uint8_t *data;
    size_t len; /* a file of length 0 counts as absent */
    size_t cap;
    struct change *changes; /* newest first */
};
static struct file directories[NODES_MAX][FILES_MAX];

/* --- process termination --- */

static jmp_buf *process_end;
static unsigned writes_left; /* 0 means unlimited */

bool process_run(void (*fn)(void *arg), void *arg, unsigned n_writes)
{
    jmp_buf end;
    jmp_buf *volatile outer = process_end;
    volatile bool has_ended = false;

    if (setjmp(end) == 0) {
        process_end = &end;
        writes_left = n_writes;
        fn(arg);
    } else {
        has_ended = true;
    }

    process_end = outer;
    writes_left = 0;
    return !has_ended;
}

static void before_write(void)
{
    if (writes_left > 0 && --writes_left == 0)
        longjmp(*process_end, 1);
}

_Noreturn void __real__exit(int status);
_Noreturn void __wrap__exit(int status);
_Noreturn void __wrap__exit(int status)
{
    if (status == KM_DISK_EXIT && process_end != NULL)
        longjmp(*process_end, 1);
    __real__exit(status);
}

/* --- files --- */

/* Resizes the file and zeroes the new bytes below `zero_end`, like a hole. The caller fills in
 * the rest. */
static void file_resize(struct file *file, size_t len, size_t zero_end)
{
    if (len > file->cap) {
        file->cap = 2 * len;
        file->data = realloc(file->data, file->cap);
        if (file->data == NULL)
            abort();
    }

    if (zero_end > file->len)
        memset(file->data + file->len, 0, zero_end - file->len);
    file->len = len;
}

static void apply(struct file *file, const struct change *change)
{
    if (change->is_truncation || change->at + change->len > file->len)
        file_resize(file, change->at + change->len, change->at);
    memcpy(file->data + change->at, change->data, change->len);
}

static void undo(struct file *file, const struct change *change)
{
    file_resize(file, change->old_len, change->at);
    memcpy(file->data + change->at, change->data + change->len, change->n_old);
}

/* Writes `data` at `at`, or truncates the file there if `data` is NULL. */
static void file_change(struct file *file, size_t at, const void *data, size_t len)
{
    size_t n_old = at < file->len ? file->len - at : 0;
    struct change *change;

    if (data != NULL && n_old > len)
        n_old = len;

    before_write();
    change = malloc(sizeof(*change) + len + n_old);
    *change = (struct change){file->changes, data == NULL, at, len, file->len, n_old};
    if (len > 0)
        memcpy(change->data, data, len);
    if (n_old > 0)
        memcpy(change->data + len, file->data + at, n_old);

    file->changes = change;
    apply(file, change);
}

/* Returns the number of bytes read. */
static size_t file_read(const struct file *file, void *ret, size_t len, size_t at)
{
    size_t n = at < file->len ? file->len - at : 0;

    if (n > len)
        n = len;
    if (n > 0)
        memcpy(ret, file->data + at, n);
    return n;
}

static void file_sync(struct file *file)
{
    struct change *change;

    before_write();
    while ((change = file->changes) != NULL) {
        file->changes = change->next;
        free(change);
    }
}

/* Finds a file, and creates it if `may_create` is set. Returns NULL if it does not exist. */
static struct file *file_find(unsigned node, const char *name, bool may_create)
{
    for (unsigned i = 1; i < FILES_MAX; i++) {
        struct file *file = &directories[node][i];

        if (file->name[0] == 0 && may_create)
            strcpy(file->name, name);
        if (strcmp(file->name, name) == 0)
            return file->len > 0 || may_create ? file : NULL;
    }

    return NULL;
}

static void file_cut_power(struct file *file)
{
    struct change *change;
    struct change *oldest = NULL;

    /* Roll back to the synced state. */
    while ((change = file->changes) != NULL) {
        undo(file, change);
        file->changes = change->next;
        change->next = oldest;
        oldest = change;
    }

    /* Replay the writes that reached the disk anyway, whole or torn. */
    while ((change = oldest) != NULL) {
        uint64_t roll = rnd_below(3);

        if (roll == 2 && !change->is_truncation)
            change->len = rnd_below(change->len / SECTOR + 1) * SECTOR;
        if (roll > 0 && (change->is_truncation || change->len > 0))
            apply(file, change);

        oldest = change->next;
        free(change);
    }
}

void files_cut_power(const struct node *node)
{
    for (unsigned i = 1; i < FILES_MAX; i++)
        file_cut_power(&directories[node - sim.nodes][i]);
}

void files_flip(const struct node *node)
{
    struct file *directory = directories[node - sim.nodes];
    struct file *file;
    size_t at;

    do
        file = &directory[rnd_between(1, FILES_MAX - 1)];
    while (file->len == 0);
    file_sync(file); /* the cached writes reached the disk before the damage */
    at = rnd_below(file->len);
    file->data[at] ^= (uint8_t)(1 << rnd_below(8));
    trace("server %llu: a bit of %s flips, at %zu of %zu", (unsigned long long)node->id, file->name,
          at, file->len);
}

/* --- the SQLite VFS --- */

/* Parses "/sim/ID" or "/sim/ID/NAME". Returns the node's index, or -1 for any other path.
 * `*ret_name` is "" for the directory itself. */
static int path_parse(const char *path, const char **ret_name)
{
    char *end;
    unsigned long node;

    if (strncmp(path, FILES_ROOT, strlen(FILES_ROOT)) != 0)
        return -1;

    node = strtoul(path + strlen(FILES_ROOT), &end, 10);
    *ret_name = *end == '/' ? end + 1 : end;
    return (int)node - 1;
}

struct handle {
    sqlite3_file base;
    struct file *file;
};

static struct file *file_of(sqlite3_file *base)
{
    return ((struct handle *)base)->file;
}

static int vfs_close(sqlite3_file *base)
{
    (void)base;
    return SQLITE_OK;
}

static int vfs_read(sqlite3_file *base, void *ret, int len, sqlite3_int64 at)
{
    size_t n = file_read(file_of(base), ret, (size_t)len, (size_t)at);

    memset((uint8_t *)ret + n, 0, (size_t)len - n);
    return n == (size_t)len ? SQLITE_OK : SQLITE_IOERR_SHORT_READ;
}

static int vfs_write(sqlite3_file *base, const void *data, int len, sqlite3_int64 at)
{
    file_change(file_of(base), (size_t)at, data, (size_t)len);
    return SQLITE_OK;
}

static int vfs_truncate(sqlite3_file *base, sqlite3_int64 len)
{
    file_change(file_of(base), (size_t)len, NULL, 0);
    return SQLITE_OK;
}

static int vfs_sync(sqlite3_file *base, int flags)
{
    (void)flags;
    file_sync(file_of(base));
    return SQLITE_OK;
}

static int vfs_size(sqlite3_file *base, sqlite3_int64 *ret)
{
    *ret = (sqlite3_int64)file_of(base)->len;
    return SQLITE_OK;
}

static int vfs_lock(sqlite3_file *base, int kind)
{
    (void)base, (void)kind;
    return SQLITE_OK;
}

static int vfs_is_reserved(sqlite3_file *base, int *ret)
{
    (void)base;
    *ret = 0;
    return SQLITE_OK;
}

static int vfs_control(sqlite3_file *base, int what, void *arg)
{
    (void)base, (void)what, (void)arg;
    return SQLITE_NOTFOUND;
}

static int vfs_sector(sqlite3_file *base)
{
    (void)base;
    return 4096;
}

/* The same as SQLite assumes for a real disk. */
static int vfs_characteristics(sqlite3_file *base)
{
    (void)base;
    return SQLITE_IOCAP_POWERSAFE_OVERWRITE;
}

static int vfs_open(sqlite3_vfs *vfs, const char *path, sqlite3_file *base, int flags,
                    int *ret_flags)
{
    static const sqlite3_io_methods methods = {.iVersion = 1,
                                               .xClose = vfs_close,
                                               .xRead = vfs_read,
                                               .xWrite = vfs_write,
                                               .xTruncate = vfs_truncate,
                                               .xSync = vfs_sync,
                                               .xFileSize = vfs_size,
                                               .xLock = vfs_lock,
                                               .xUnlock = vfs_lock,
                                               .xCheckReservedLock = vfs_is_reserved,
                                               .xFileControl = vfs_control,
                                               .xSectorSize = vfs_sector,
                                               .xDeviceCharacteristics = vfs_characteristics};
    struct handle *handle = (struct handle *)base;
    const char *name;
    int node = path_parse(path, &name);

    (void)vfs;
    handle->base.pMethods = NULL;
    handle->file = file_find((unsigned)node, name, flags & SQLITE_OPEN_CREATE);
    if (handle->file == NULL)
        return SQLITE_CANTOPEN;

    handle->base.pMethods = &methods;
    if (ret_flags != NULL)
        *ret_flags = flags;
    return SQLITE_OK;
}

static int vfs_delete(sqlite3_vfs *vfs, const char *path, int is_synced)
{
    const char *name;
    int node = path_parse(path, &name);
    struct file *file = file_find((unsigned)node, name, false);

    (void)vfs;
    if (file == NULL)
        return SQLITE_IOERR_DELETE_NOENT;

    file_change(file, 0, NULL, 0);
    if (is_synced)
        file_sync(file);
    return SQLITE_OK;
}

static int vfs_access(sqlite3_vfs *vfs, const char *path, int flags, int *ret)
{
    const char *name;
    int node = path_parse(path, &name);

    (void)vfs, (void)flags;
    *ret = file_find((unsigned)node, name, false) != NULL;
    return SQLITE_OK;
}

static int vfs_full_path(sqlite3_vfs *vfs, const char *path, int len, char *ret)
{
    (void)vfs;
    snprintf(ret, (size_t)len, "%s", path);
    return SQLITE_OK;
}

static int vfs_randomness(sqlite3_vfs *vfs, int len, char *ret)
{
    (void)vfs;
    for (int i = 0; i < len; i++)
        ret[i] = (char)rnd();
    return len;
}

static int vfs_sleep(sqlite3_vfs *vfs, int us)
{
    (void)vfs;
    return us;
}

static int vfs_time(sqlite3_vfs *vfs, double *ret)
{
    (void)vfs;
    *ret = 2460000.5;
    return SQLITE_OK;
}

void files_start(void)
{
    static sqlite3_vfs vfs = {.iVersion = 1,
                              .szOsFile = sizeof(struct handle),
                              .mxPathname = 64,
                              .zName = "sim",
                              .xOpen = vfs_open,
                              .xDelete = vfs_delete,
                              .xAccess = vfs_access,
                              .xFullPathname = vfs_full_path,
                              .xRandomness = vfs_randomness,
                              .xSleep = vfs_sleep,
                              .xCurrentTime = vfs_time};

    /* Disable mutexes, which a terminated process would leave locked, and temporary files. */
    if (sqlite3_config(SQLITE_CONFIG_SINGLETHREAD) != SQLITE_OK ||
        sqlite3_config(SQLITE_CONFIG_MEMSTATUS, 0) != SQLITE_OK ||
        sqlite3_config(SQLITE_CONFIG_STMTJRNL_SPILL, -1) != SQLITE_OK ||
        sqlite3_vfs_register(&vfs, true) != SQLITE_OK)
        abort();
}

/* --- system calls on simulated paths and descriptors --- */

static int fd_of(unsigned node, const struct file *file)
{
    return FIRST_FD + (int)(node * FILES_MAX) +
           (file != NULL ? (int)(file - directories[node]) : 0);
}

static struct file *file_at(int fd)
{
    unsigned at = (unsigned)(fd - FIRST_FD);

    return &directories[at / FILES_MAX][at % FILES_MAX];
}

#define WRAP(type, name, ...)        \
    type __real_##name(__VA_ARGS__); \
    type __wrap_##name(__VA_ARGS__); \
    type __wrap_##name(__VA_ARGS__)

WRAP(int, open, const char *path, int flags, ...)
{
    const char *name;
    int node = path_parse(path, &name);
    int mode = 0;

    va_list args;

    va_start(args, flags);
    if (flags & O_CREAT)
        mode = va_arg(args, int);
    va_end(args);
    return node >= 0 ? fd_of((unsigned)node, NULL) : __real_open(path, flags, mode);
}

WRAP(int, openat, int dir_fd, const char *name, int flags, ...)
{
    unsigned node = (unsigned)(dir_fd - FIRST_FD) / FILES_MAX;
    struct file *file = file_find(node, name, flags & O_CREAT);

    errno = ENOENT;
    return file != NULL ? fd_of(node, file) : -1;
}

WRAP(int, faccessat, int dir_fd, const char *name, int mode, int flags)
{
    (void)mode, (void)flags;
    errno = ENOENT;
    return file_find((unsigned)(dir_fd - FIRST_FD) / FILES_MAX, name, false) != NULL ? 0 : -1;
}

WRAP(int, renameat, int from_fd, const char *from, int to_fd, const char *to)
{
    struct file *file = file_find((unsigned)(from_fd - FIRST_FD) / FILES_MAX, from, false);

    (void)to_fd;

    /* Only provisioning renames: the target does not exist, and no fault can interrupt it. */
    strcpy(file->name, to);
    return 0;
}

WRAP(int, flock, int fd, int how)
{
    (void)fd, (void)how;
    return 0;
}

WRAP(int, close, int fd)
{
    return fd >= FIRST_FD ? 0 : __real_close(fd);
}

WRAP(ssize_t, pread, int fd, void *ret, size_t len, off_t at)
{
    return (ssize_t)file_read(file_at(fd), ret, len, (size_t)at);
}

WRAP(ssize_t, pwrite, int fd, const void *data, size_t len, off_t at)
{
    file_change(file_at(fd), (size_t)at, data, len);
    return (ssize_t)len;
}

/* Simulated files that use read and write are accessed whole, in one call. */
WRAP(ssize_t, read, int fd, void *ret, size_t len)
{
    return fd >= FIRST_FD ? __wrap_pread(fd, ret, len, 0) : __real_read(fd, ret, len);
}

WRAP(ssize_t, write, int fd, const void *data, size_t len)
{
    return fd >= FIRST_FD ? __wrap_pwrite(fd, data, len, 0) : __real_write(fd, data, len);
}

WRAP(int, ftruncate, int fd, off_t len)
{
    file_change(file_at(fd), (size_t)len, NULL, 0);
    return 0;
}

WRAP(int, fdatasync, int fd)
{
    file_sync(file_at(fd));
    return 0;
}

WRAP(int, fsync, int fd)
{
    struct file *directory = file_at(fd);

    if ((fd - FIRST_FD) % FILES_MAX != 0)
        return __wrap_fdatasync(fd);

    for (unsigned i = 1; i < FILES_MAX; i++)
        if (directory[i].len == 0) /* a deleted file */
            file_sync(&directory[i]);
    return 0;
}

WRAP(int, clock_gettime, clockid_t clock, struct timespec *ret)
{
    uint64_t us = sim.now + 3600000000u;

    (void)clock;
    *ret = (struct timespec){(time_t)(us / 1000000), (long)(us % 1000000 * 1000)};
    return 0;
}
