/* SPDX-License-Identifier: Apache-2.0
 *
 * Tells whether another user may have chosen the content of a file. No state; any thread.
 */
#include "common/program/command/file_owner.h"

#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

static bool is_file_of(const char *path, uid_t uid, gid_t gid)
{
    struct stat status;

    if (lstat(path, &status) != 0 || (status.st_uid != uid && status.st_uid != 0))
        return false;
    if (stat(path, &status) != 0 || status.st_uid != uid || (status.st_mode & S_IWOTH))
        return false;
    return !(status.st_mode & S_IWGRP) || status.st_gid == gid;
}

bool cli_is_own_file(const char *path)
{
    return is_file_of(path, geteuid(), getegid());
}

bool cli_is_file_of_sudo_user(const char *path)
{
    const char *uid = getenv("SUDO_UID");
    const char *gid = getenv("SUDO_GID");

    if (geteuid() != 0 || !uid || !gid)
        return false;
    return is_file_of(path, (uid_t)strtoul(uid, NULL, 10), (gid_t)strtoul(gid, NULL, 10));
}

bool cli_is_file_of_root(const char *path)
{
    struct stat link, file;

    return lstat(path, &link) == 0 && link.st_uid == 0 && stat(path, &file) == 0 &&
           file.st_uid == 0 && !(file.st_mode & (S_IWGRP | S_IWOTH));
}
