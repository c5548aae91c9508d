/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads, writes and examines files and directories. A file gets its name only after its content is
 * on disk. Where the file system allows it, a new file has no name at all until then, so that a
 * killed process leaves no stray copy of a secret.
 */
#include "config.h"

#include "common/util/broker.h"
#include "common/util/file.h"

#include "common/util/file_lock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/xattr.h>
#include <time.h>
#include <unistd.h>

#define READ_FLAGS (O_RDONLY | O_CLOEXEC | O_NOCTTY | O_NONBLOCK)
#define PRIVATE_MODE 0600
#define ACL_ATTRIBUTE "system.posix_acl_access"
#define LINKS_MAX 40 /* as in Linux */
#define ACL_MAX 4096 /* bytes */

static enum km_err fail(const char *verb, const char *path, struct km_error *error)
{
    if (error)
        error->lacks_file = errno == ENOENT;
    return km_fail(error, KM_ERR_IO, "cannot %s %s: %s", verb, path, strerror(errno));
}

static int open_parent(const char *path, int flags)
{
    char copy[PATH_MAX];

    snprintf(copy, sizeof(copy), "%s", path);
    return open(dirname(copy), flags | O_CLOEXEC, PRIVATE_MODE);
}

enum km_err km_file_sync_parent(const char *path, struct km_error *error)
{
    KM_CLEANUP(km_closep) int fd = open_parent(path, O_RDONLY | O_DIRECTORY);

    /* A directory that may only be written cannot be opened, so sync everything instead. */
    if (fd < 0 && errno == EACCES)
        sync();
    else if (fd < 0 || fsync(fd) != 0)
        return fail("sync the directory of", path, error);
    return KM_OK;
}

bool km_file_write_all(int fd, const void *data, size_t len)
{
    const uint8_t *next = data;

    while (len > 0) {
        ssize_t n = write(fd, next, len);
        if (n < 0 && errno == EINTR)
            continue;
        if (n <= 0)
            return false;

        next += n;
        len -= (size_t)n;
    }

    return true;
}

/* --- following a path, so that root is not misled by the links and directories of other users ---
 */

/* The users that control where a path leads. */
struct trail {
    uid_t link_owner; /* of the links that are not root's; -1 if there are several */
    bool is_planted;  /* a component is another user's entry in a shared directory */
    struct stat file; /* zeros if the file does not exist */
};

/* True if `fd` is another user's entry in a shared directory such as /tmp, where anyone can take a
 * name first. */
static bool is_planted(int dir_fd, int fd)
{
    struct stat directory;
    struct stat entry;

    if (fstat(dir_fd, &directory) != 0 || fstat(fd, &entry) != 0)
        return true;
    if (entry.st_uid == 0 || entry.st_uid == geteuid() || entry.st_uid == directory.st_uid)
        return false;
    return directory.st_mode & (S_IWGRP | S_IWOTH);
}

/* Opens `name` relative to the directory of `edit`, and makes it that directory. */
static bool enter_directory(struct km_file_edit *edit, const char *name, struct trail *trail)
{
    int fd = openat(edit->dir_fd, name, O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);

    if (fd < 0)
        return false;

    trail->is_planted |= is_planted(edit->dir_fd, fd);
    close(edit->dir_fd);
    edit->dir_fd = fd;
    return true;
}

/* Replaces the first `len` bytes of `path` by the target of the link `fd`. */
static bool expand_link(int fd, char path[PATH_MAX], size_t len)
{
    char target[PATH_MAX];
    size_t rest_size = strlen(path + len) + 1;

    ssize_t n = readlinkat(fd, "", target, sizeof(target));
    if (n < 0)
        return false;

    errno = ENAMETOOLONG;
    if ((size_t)n + rest_size > PATH_MAX)
        return false;

    memmove(path + n, path + len, rest_size);
    memcpy(path, target, (size_t)n);
    return true;
}

/* Sets the directory and the name of the file that the path leads to, which need not exist. Each
 * component is opened before it is examined, so that it cannot be exchanged in between. `trail`
 * starts as zeros. Returns false with errno set. */
static bool resolve(struct km_file_edit *edit, struct trail *trail)
{
    uid_t *link_owner = &trail->link_owner;
    char rest[PATH_MAX];

    errno = ENAMETOOLONG;
    if (snprintf(rest, sizeof(rest), "%s", edit->path) >= PATH_MAX)
        return false;

    edit->dir_fd = open(rest[0] == '/' ? "/" : ".", O_PATH | O_DIRECTORY | O_CLOEXEC);
    for (int n_links = 0; n_links <= LINKS_MAX;) {
        size_t len = strcspn(rest, "/");
        struct stat st = {0};

        errno = ENAMETOOLONG;
        if (len > NAME_MAX)
            return false;
        snprintf(edit->name, sizeof(edit->name), "%.*s", (int)len, rest);

        KM_CLEANUP(km_closep)
        int fd = openat(edit->dir_fd, edit->name, O_PATH | O_NOFOLLOW | O_CLOEXEC);
        if (fd >= 0)
            trail->is_planted |= is_planted(edit->dir_fd, fd);

        if (fd >= 0 && fstat(fd, &st) == 0 && S_ISLNK(st.st_mode)) {
            if (!expand_link(fd, rest, len))
                return false;
            if (st.st_uid != 0)
                *link_owner = *link_owner == 0 || *link_owner == st.st_uid ? st.st_uid : (uid_t)-1;
            n_links++;
            continue;
        }

        trail->file = st;
        if (rest[len] == '\0')
            return true;
        if (!enter_directory(edit, len > 0 ? edit->name : "/", trail))
            return false;

        len += strspn(rest + len, "/");
        memmove(rest, rest + len, strlen(rest + len) + 1);
    }

    errno = ELOOP;
    return false;
}

/* The unit of keymootd forbids fchown, so it is called only if there is something to change. */
static bool copy_owner(int fd, const struct stat *from)
{
    struct stat st;

    if (fstat(fd, &st) == 0 && st.st_uid == from->st_uid && st.st_gid == from->st_gid)
        return true;
    return fchown(fd, from->st_uid, from->st_gid) == 0;
}

/* Gives `fd` the owner and group of the regular file `path`, if there is one. */
static void keep_owner(int fd, const char *path)
{
    char absolute[PATH_MAX];
    struct km_file_edit found = {.path = absolute, .dir_fd = -1, .fd = -1};
    struct trail trail = {0};
    struct stat old;
    struct stat own;

    if (lstat(path, &old) != 0 || !S_ISREG(old.st_mode) || fstat(fd, &own) != 0)
        return;

    /* The current directory may have been planted too. */
    bool is_trusted = km_path_absolute(path, absolute) && resolve(&found, &trail) &&
                      S_ISREG(trail.file.st_mode) && !trail.is_planted;
    km_file_edit_end(&found);

    bool is_permitted = geteuid() == 0 || (old.st_uid == own.st_uid && group_member(old.st_gid));
    if (is_trusted && is_permitted && copy_owner(fd, &trail.file))
        return;

    /* Root loses no access. */
    if (old.st_uid != own.st_uid && old.st_uid != 0)
        km_log(KM_LOG_WARN, "%s will no longer belong to user %u: %s", path, (unsigned)old.st_uid,
               is_trusted ? "this user cannot give files away; run chown as root"
                          : "its path leads through a shared directory; use one that only its "
                            "owner can write");
}

static bool copy_permissions(int fd, int from)
{
    uint8_t acl[ACL_MAX];
    struct stat st;

    if (fstat(from, &st) != 0 || !copy_owner(fd, &st))
        return false;

    /* The new file may have inherited an ACL from its directory. */
    ssize_t len = fgetxattr(from, ACL_ATTRIBUTE, acl, sizeof(acl));
    if (len < 0 && errno != ENODATA && errno != ENOTSUP)
        return false;
    if (len < 0)
        (void)fremovexattr(fd, ACL_ATTRIBUTE);
    else if (fsetxattr(fd, ACL_ATTRIBUTE, acl, (size_t)len, 0) != 0)
        return false;

    return fchmod(fd, st.st_mode & ALLPERMS) == 0;
}

/* --- writing: a draft is a file that does not have its final name yet --- */

/* Sets the temporary name to the path and a suffix. Returns false with errno set. */
static bool name_draft(struct km_file_draft *draft, const char *suffix)
{
    if (snprintf(draft->temporary, PATH_MAX, "%s.%s", draft->path, suffix) < PATH_MAX)
        return true;

    errno = ENAMETOOLONG;
    return false;
}

static enum km_err open_draft(struct km_file_draft *draft, const char *path, const char *name,
                              enum km_file_policy policy, struct km_error *error)
{
    *draft = (struct km_file_draft){.fd = -1, .path = path, .name = name, .policy = policy};

    if (access("/proc/self/fd", F_OK) == 0)
        draft->fd = open_parent(path, O_RDWR | O_TMPFILE);
    if (draft->fd < 0 && name_draft(draft, "XXXXXX"))
        draft->fd = mkostemp(draft->temporary, O_CLOEXEC);
    if (draft->fd >= 0)
        return KM_OK;

    draft->temporary[0] = '\0';
    return fail("create", name, error);
}

enum km_err km_file_draft_open(struct km_file_draft *draft, const char *path,
                               enum km_file_policy policy, struct km_error *error)
{
    KM_TRY(open_draft(draft, path, path, policy, error));

    if (policy == KM_FILE_REPLACE)
        keep_owner(draft->fd, path);
    return KM_OK;
}

static bool link_unnamed(int fd, const char *path)
{
    char unnamed[32];

    snprintf(unnamed, sizeof(unnamed), "/proc/self/fd/%d", fd);
    return linkat(AT_FDCWD, unnamed, AT_FDCWD, path, AT_SYMLINK_FOLLOW) == 0;
}

/* Only a file with a name can replace another. */
static bool link_temporary(struct km_file_draft *draft)
{
    uint8_t random[3];
    char suffix[KM_HEX_SIZE(sizeof(random))];

    if (getrandom(random, sizeof(random), 0) == sizeof(random) &&
        name_draft(draft, km_hex_encode(random, sizeof(random), suffix, sizeof(suffix))) &&
        link_unnamed(draft->fd, draft->temporary))
        return true;

    draft->temporary[0] = '\0';
    return false;
}

static bool publish(struct km_file_draft *draft)
{
    const char *temporary = draft->temporary;
    bool is_named = temporary[0] != '\0';

    if (draft->policy == KM_FILE_REPLACE)
        return (is_named || link_temporary(draft)) && rename(temporary, draft->path) == 0;
    if (!is_named)
        return link_unnamed(draft->fd, draft->path);

    /* FAT has no hard links, and NFS has no RENAME_NOREPLACE. */
    if (renameat2(AT_FDCWD, temporary, AT_FDCWD, draft->path, RENAME_NOREPLACE) == 0)
        return true;

    return errno == EINVAL && link(temporary, draft->path) == 0 && unlink(temporary) == 0;
}

static uint64_t stamp_of(const struct stat *st)
{
    uint64_t changed_ns = (uint64_t)st->st_ctim.tv_sec * 1000000000 + (uint64_t)st->st_ctim.tv_nsec;

    return changed_ns + ((uint64_t)st->st_ino << 24) + (uint64_t)st->st_size;
}

/* Locks the edited file against other edits, and checks that it is unchanged. */
static enum km_err lock_and_compare(const struct km_file_draft *draft, struct km_file_lock *lock,
                                    struct km_error *error)
{
    enum km_err err = km_file_lock(lock, draft->path, draft->name, KM_FILE_LOCK_WAIT_S, error);

    if (km_file_stamp(draft->path) != draft->edit->stamp)
        return km_fail(error, KM_ERR_EXISTS,
                       "another program changed %s meanwhile, so it was left as it is" KM_REMEDY
                       "try again",
                       draft->name);
    return err;
}

enum km_err km_file_draft_commit(struct km_file_draft *draft, mode_t mode, struct km_error *error)
{
    KM_CLEANUP(km_file_unlock) struct km_file_lock lock = {0};

    if ((mode != PRIVATE_MODE && fchmod(draft->fd, mode) != 0) || fsync(draft->fd) != 0)
        return fail("write", draft->name, error);

    /* A text editor ignores the lock, so compare as late as possible: after the slow fsync. */
    if (draft->edit)
        KM_TRY(lock_and_compare(draft, &lock, error));

    if (!publish(draft)) {
        if (errno != EEXIST)
            return fail("write", draft->name, error);

        return km_fail(error, KM_ERR_EXISTS,
                       "%s exists already and was left as it is" KM_REMEDY "choose another name",
                       draft->name);
    }

    draft->temporary[0] = '\0';
    km_file_unlock(&lock);

    /* Drop the cached pages, so that a caller that reads the file back reads the medium. */
    posix_fadvise(draft->fd, 0, 0, POSIX_FADV_DONTNEED);
    return km_file_sync_parent(draft->path, error);
}

void km_file_draft_close(struct km_file_draft *draft)
{
    if (draft->fd >= 0)
        close(draft->fd);
    if (draft->temporary[0] != '\0')
        unlink(draft->temporary);

    draft->fd = -1;
    draft->temporary[0] = '\0';
}

static enum km_err write_and_commit(struct km_file_draft *draft, mode_t mode, const void *data,
                                    size_t len, struct km_error *error)
{
    if (!km_file_write_all(draft->fd, data, len))
        return fail("write", draft->name, error);
    return km_file_draft_commit(draft, mode, error);
}

enum km_err km_file_write_pending(const char *pending, const char *replaced, mode_t mode,
                                  const void *data, size_t len, enum km_file_policy policy,
                                  struct km_error *error)
{
    KM_CLEANUP(km_file_draft_close) struct km_file_draft draft = {.fd = -1};

    KM_TRY(open_draft(&draft, pending, pending, policy, error));

    if (replaced)
        keep_owner(draft.fd, replaced);
    return write_and_commit(&draft, mode, data, len, error);
}

enum km_err km_file_write(const char *path, mode_t mode, const void *data, size_t len,
                          enum km_file_policy policy, struct km_error *error)
{
    const char *replaced = policy == KM_FILE_REPLACE ? path : NULL;

    return km_file_write_pending(path, replaced, mode, data, len, policy, error);
}

/* --- reading and editing --- */

ssize_t km_file_read_all(int fd, void *data, size_t len)
{
    size_t done = 0;

    while (done < len) {
        ssize_t n = read(fd, (uint8_t *)data + done, len - done);
        if (n < 0 && errno == EINTR)
            continue;
        if (n < 0)
            return -1;
        if (n == 0)
            break;

        done += (size_t)n;
    }

    return (ssize_t)done;
}

static enum km_err fail_to_open(const char *path, struct km_error *error)
{
    enum km_err err = errno == ENOENT ? KM_ERR_NOT_FOUND : KM_ERR_IO;

    fail("read", path, error);
    return err;
}

static enum km_err read_open_file(int fd, const char *path, size_t len_max, uint8_t **ret,
                                  size_t *ret_len, struct km_error *error)
{
    struct stat st;

    if (fstat(fd, &st) != 0 || !S_ISREG(st.st_mode))
        return km_fail(error, KM_ERR_IO, "cannot read %s: not a regular file", path);
    if ((uint64_t)st.st_size > len_max)
        return km_fail(error, KM_ERR_TOO_LARGE, "cannot read %s: larger than %zu bytes", path,
                       len_max);

    KM_CLEANUP(km_freep) uint8_t *data = calloc(1, (size_t)st.st_size + 1);
    if (!data)
        return km_fail(error, KM_ERR_NOMEM, "cannot read %s: %s", path, strerror(errno));

    errno = ENODATA; /* if the file has shrunk */
    if (km_file_read_all(fd, data, (size_t)st.st_size) != st.st_size)
        return fail("read", path, error);

    *ret = KM_TAKE(data);
    *ret_len = (size_t)st.st_size;
    return KM_OK;
}

enum km_err km_file_read(const char *path, size_t len_max, uint8_t **ret, size_t *ret_len,
                         struct km_error *error)
{
    KM_CLEANUP(km_closep) int fd = km_open(path, READ_FLAGS, 0);

    if (fd < 0)
        return fail_to_open(path, error);

    return read_open_file(fd, path, len_max, ret, ret_len, error);
}

enum km_err km_file_edit_begin(struct km_file_edit *edit, const char *path, size_t len_max,
                               uint8_t **ret, size_t *ret_len, struct km_error *error)
{
    struct trail trail = {0};
    struct stat st;

    *edit = (struct km_file_edit){.path = path, .dir_fd = -1, .fd = -1};
    if (!resolve(edit, &trail))
        return fail("read", path, error);

    edit->fd = openat(edit->dir_fd, edit->name, READ_FLAGS | O_NOFOLLOW);
    enum km_err err = edit->fd < 0 ? fail_to_open(path, error) : KM_OK;

    if (fstat(err ? edit->dir_fd : edit->fd, &st) != 0)
        return fail("read", path, error);
    if (geteuid() == 0 && trail.link_owner != 0 && st.st_uid != trail.link_owner)
        return km_fail(error, KM_ERR_DENIED,
                       "cannot use %s: a user's symbolic link leads to a file that is not that "
                       "user's" KM_REMEDY "remove the link, or name its target",
                       path);

    edit->stamp = stamp_of(&st);
    return err ? err : read_open_file(edit->fd, path, len_max, ret, ret_len, error);
}

static enum km_err write_edit(const struct km_file_edit *edit, mode_t mode, const void *data,
                              size_t len, enum km_file_policy policy, struct km_error *error)
{
    KM_CLEANUP(km_file_draft_close) struct km_file_draft draft = {.fd = -1};
    char path[PATH_MAX];

    snprintf(path, sizeof(path), "/proc/self/fd/%d/%s", edit->dir_fd, edit->name);
    KM_TRY(open_draft(&draft, path, edit->path, policy, error));
    if (edit->fd >= 0 && !copy_permissions(draft.fd, edit->fd))
        return fail("keep the owner and permissions of", edit->path, error);

    if (policy == KM_FILE_REPLACE)
        draft.edit = edit;
    return write_and_commit(&draft, mode, data, len, error);
}

enum km_err km_file_edit_create(const struct km_file_edit *edit, mode_t mode, const void *data,
                                size_t len, struct km_error *error)
{
    return write_edit(edit, mode, data, len, KM_FILE_CREATE, error);
}

enum km_err km_file_edit_commit(const struct km_file_edit *edit, const void *data, size_t len,
                                struct km_error *error)
{
    return write_edit(edit, PRIVATE_MODE, data, len, KM_FILE_REPLACE, error);
}

void km_file_edit_end(struct km_file_edit *edit)
{
    if (edit->fd >= 0)
        close(edit->fd);
    if (edit->dir_fd >= 0)
        close(edit->dir_fd);
}

void km_file_erase_unlinked(int fd)
{
    char path[32];
    struct stat st;

    if (fstat(fd, &st) != 0 || !S_ISREG(st.st_mode) || st.st_nlink > 0)
        return;

    snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);

    KM_CLEANUP(km_closep) int out = open(path, O_WRONLY | O_CLOEXEC);
    KM_CLEANUP(km_freep) void *zeros = calloc(1, (size_t)st.st_size + 1);
    if (out >= 0 && zeros && km_file_write_all(out, zeros, (size_t)st.st_size))
        fsync(out);
}

/* --- properties, paths and directories --- */

bool km_file_exists(const char *path)
{
    struct stat st;

    return lstat(path, &st) == 0 || (errno != ENOENT && errno != ENOTDIR);
}

bool km_file_is_exposed(const char *path)
{
    struct statvfs mount;
    struct stat st;

    if (stat(path, &st) != 0 || !S_ISREG(st.st_mode) || !(st.st_mode & S_IRWXO))
        return false;
    return statvfs(path, &mount) != 0 || !(mount.f_flag & ST_RDONLY);
}

bool km_file_is_world_writable(const char *path)
{
    struct stat st;

    return km_file_is_exposed(path) && stat(path, &st) == 0 && (st.st_mode & S_IWOTH);
}

uint64_t km_file_stamp(const char *path)
{
    struct stat st;

    return stat(path, &st) == 0 ? stamp_of(&st) : 0;
}

bool km_file_is_recent(const char *path, unsigned seconds)
{
    struct stat st;

    /* A time far in the future is due to a wrong clock. */
    return stat(path, &st) == 0 && llabs((long long)time(NULL) - st.st_ctime) <= seconds;
}

bool km_file_shares_device(const char *path, const char *other)
{
    struct stat first;
    struct stat second;

    return stat(path, &first) == 0 && stat(other, &second) == 0 && first.st_dev == second.st_dev;
}

const char *km_path_beside(const char *other, const char *name, char ret[PATH_MAX])
{
    const char *slash = strrchr(other, '/');

    snprintf(ret, PATH_MAX, "%.*s%s", slash ? (int)(slash - other) + 1 : 0, other, name);
    return ret;
}

bool km_path_absolute(const char *path, char ret[PATH_MAX])
{
    char directory[PATH_MAX] = "";

    if (path[0] != '/' && !getcwd(directory, sizeof(directory)))
        return false;

    const char *slash = strlen(directory) > 1 ? "/" : "";
    if (snprintf(ret, PATH_MAX, "%s%s%s", directory, slash, path) < PATH_MAX)
        return true;

    errno = ENAMETOOLONG;
    return false;
}

struct km_glob_text km_glob_escape(const char *path)
{
    struct km_glob_text ret = {""};

    for (size_t len = 0; *path != '\0' && len + 2 < sizeof(ret.text); path++) {
        if (strchr("\\*?[{,}", *path))
            ret.text[len++] = '\\';
        ret.text[len++] = *path;
    }

    return ret;
}

enum km_err km_file_rename(const char *from, const char *to, struct km_error *error)
{
    if (rename(from, to) != 0)
        return km_fail(error, KM_ERR_IO, "cannot rename %s to %s: %s", from, to, strerror(errno));

    return km_file_sync_parent(to, error);
}

enum km_err km_directory_create(const char *path, struct km_error *error)
{
    struct stat st;

    if (stat(path, &st) == 0 && S_ISDIR(st.st_mode))
        return KM_OK;
    if (mkdir(path, 0700) != 0)
        return fail("create the directory", path, error);

    return km_file_sync_parent(path, error);
}

static int remove_entry(const char *path, const struct stat *st, int type, struct FTW *position)
{
    (void)st;
    (void)position;
    return type == FTW_DP ? rmdir(path) : unlink(path);
}

enum km_err km_directory_remove(const char *path, struct km_error *error)
{
    if (km_file_exists(path) &&
        nftw(path, remove_entry, 16 /* descriptors */, FTW_DEPTH | FTW_PHYS) != 0)
        return fail("remove", path, error);
    return KM_OK;
}

bool km_file_reserve_standard_fds(void)
{
    /* Reading a closed input and writing a closed output must still fail. */
    for (int fd = STDIN_FILENO; fd <= STDERR_FILENO; fd++)
        if (fcntl(fd, F_GETFD) < 0 &&
            open("/dev/null", fd == STDOUT_FILENO ? O_RDONLY : O_WRONLY) != fd)
            return false;
    return true;
}
