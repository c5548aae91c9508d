/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps commands that root runs from leaving files that the server cannot read, including those
 * that an HSM's library writes. Main thread.
 */
#include "config.h"

#include "common/config/service_user.h"

#include "common/util/file.h"
#include "common/util/try.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <pwd.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

/* A new file system counts as empty. */
static bool is_empty(DIR *dir)
{
    const struct dirent *entry;

    while ((entry = readdir(dir)))
        if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0 &&
            strcmp(entry->d_name, "lost+found") != 0)
            return false;
    return true;
}

enum km_err km_service_directory_create(const char *path, uid_t uid, gid_t gid,
                                        struct km_error *error)
{
    struct stat st;

    enum km_err err = km_directory_create(path, error);
    if (err || uid == 0)
        return err;

    /* Another user's link could lead to any empty directory. */
    bool follows = lstat(path, &st) == 0 && S_ISLNK(st.st_mode) && st.st_uid == 0;
    int fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC | (follows ? 0 : O_NOFOLLOW));
    if (fd < 0 && (errno == ENOTDIR || errno == ELOOP))
        return KM_OK;

    DIR *dir = fd >= 0 ? fdopendir(fd) : NULL;
    bool is_done = dir && fstat(fd, &st) == 0;

    if (is_done && st.st_uid == 0 && is_empty(dir))
        is_done = fchmod(fd, 0700) == 0 && fchown(fd, uid, gid) == 0;
    if (!is_done)
        err = km_fail(error, KM_ERR_IO, "cannot give %s to user %u: %s", path, (unsigned)uid,
                      strerror(errno));

    if (dir)
        closedir(dir);
    else if (fd >= 0)
        close(fd);
    return err;
}

static bool is_of_other_user(const char *path, struct stat *ret)
{
    return lstat(path, ret) == 0 && ret->st_uid != 0;
}

/* Sets `ret` to the status of a file of the server's user. Returns false if there is none. A user's
 * symbolic link counts as that user's file, whatever it leads to. */
static bool find_owner(const struct km_server_conf *conf, struct stat *ret)
{
    if (is_of_other_user(conf->data_dir, ret))
        return true;

    DIR *dir = opendir(conf->data_dir);
    /* NOLINTNEXTLINE(clang-analyzer-unix.StdCLibraryFunctions): dirfd(3) cannot fail on Linux */
    bool is_found = dir && fstat(dirfd(dir), ret) == 0 && (ret->st_uid != 0 || !is_empty(dir));

    if (dir)
        closedir(dir);

    /* A new server's key is written only after its HSM was used, so the certificate stands in. */
    const char *file = km_file_exists(conf->key) ? conf->key : conf->certificate;
    return is_found || is_of_other_user(file, ret) || stat(file, ret) == 0;
}

/* setuid(2) clears all capabilities. */
static bool switch_user(uid_t uid, gid_t gid, const char *name)
{
    /* An HSM's device or socket may belong to one of the user's groups. */
    return (name ? initgroups(name, gid) : setgroups(0, NULL)) == 0 && setgid(gid) == 0 &&
           setuid(uid) == 0 && prctl(PR_SET_DUMPABLE, 0) == 0;
}

enum km_err km_service_user_enter(const struct km_server_conf *conf, bool creates_dirs,
                                  struct km_error *error)
{
    struct stat owner;

    if (geteuid() != 0 || !find_owner(conf, &owner) || owner.st_uid == 0)
        return KM_OK;

    const struct passwd *user = getpwuid(owner.st_uid);
    gid_t gid = user ? user->pw_gid : owner.st_gid;

    if (creates_dirs) {
        KM_TRY(km_service_directory_create(conf->data_dir, owner.st_uid, gid, error));
        KM_TRY(km_service_directory_create(conf->watermark_dir, owner.st_uid, gid, error));
    }

    if (!switch_user(owner.st_uid, gid, user ? user->pw_name : NULL))
        return km_fail(error, KM_ERR_IO,
                       "cannot switch to user %u, who owns the server's files: %s" KM_REMEDY
                       "run the command as that user",
                       (unsigned)owner.st_uid, strerror(errno));
    return KM_OK;
}

uid_t km_service_user_find(const struct km_server_conf *conf)
{
    struct stat owner;

    return find_owner(conf, &owner) ? owner.st_uid : 0;
}

enum km_err km_service_user_become(uid_t uid, struct km_error *error)
{
    const struct passwd *user = getpwuid(uid);

    if (!switch_user(uid, user ? user->pw_gid : uid, user ? user->pw_name : NULL))
        return km_fail(error, KM_ERR_DENIED, "cannot switch to user %u: %s", (unsigned)uid,
                       strerror(errno));
    return KM_OK;
}
