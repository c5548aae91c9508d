/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks this user's access to files, and explains a denial. The kernel decides, so groups, ACLs
 * and read-only file systems count. Main thread.
 */
#include "server/preflight/preflight.h"

#include "common/util/file.h"
#include "common/util/quote.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <pwd.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static bool has_access(const char *path, int mode)
{
    return faccessat(AT_FDCWD, path, mode, AT_EACCESS) == 0;
}

const char *km_preflight_user(void)
{
    static char name[LOGIN_NAME_MAX];
    const struct passwd *entry = getpwuid(geteuid());

    if (entry)
        snprintf(name, sizeof(name), "%s", entry->pw_name);
    else
        snprintf(name, sizeof(name), "%u", (unsigned)geteuid());
    return name;
}

/* True if `path` is a directory of the packaged server, or is in a directory of this user. Any
 * other path may be a mistake that names a file of the system, and so may a link. */
static bool belongs_to_server(const char *path)
{
    char copy[PATH_MAX];
    struct stat st;

    if (lstat(path, &st) != 0 ||
        !(S_ISDIR(st.st_mode) || (S_ISREG(st.st_mode) && st.st_nlink == 1)))
        return false;
    if (strcmp(path, "/var/lib/keymoot") == 0 || strcmp(path, "/var/lib/keymoot-mark") == 0)
        return true;

    /* With such an ending, lstat follows a link, and dirname does not yield the parent. */
    if (strchr("/.", path[strlen(path) - 1]))
        return false;

    snprintf(copy, sizeof(copy), "%s", path);
    return stat(dirname(copy), &st) == 0 && st.st_uid == geteuid();
}

static bool is_own_directory(const char *path)
{
    struct stat st;

    return lstat(path, &st) == 0 && S_ISDIR(st.st_mode) && st.st_uid == geteuid();
}

static enum km_err explain_denial(const char *tree, const char *path, int mode,
                                  struct km_error *error)
{
    const char *user = km_preflight_user();
    const char *verb = mode & W_OK ? "write" : "read";
    char copy[PATH_MAX];
    char *nearest = copy;
    struct stat st = {0};

    snprintf(copy, sizeof(copy), "%s", path);
    while (stat(nearest, &st) != 0 && strlen(nearest) > 1)
        nearest = dirname(nearest);

    if (strcmp(nearest, path) != 0)
        return km_fail(error, KM_ERR_DENIED,
                       "user %s cannot %s %s, because it cannot enter %s" KM_REMEDY
                       "move the file, or let %s enter that directory",
                       user, verb, path, nearest, user);
    if (st.st_uid == geteuid())
        return km_fail(error, KM_ERR_DENIED, "user %s cannot %s %s" KM_REMEDY "run chmod u+rwX %s",
                       user, verb, path, KM_SHELL_WORD(path));
    if (!belongs_to_server(path))
        return km_fail(error, KM_ERR_DENIED,
                       "user %s cannot %s %s" KM_REMEDY
                       "correct the path or, if it is meant for this server, give %s access to it",
                       user, verb, path, user);

    /* One command repairs everything that root has created in the server's own tree. */
    const char *target = tree && is_own_directory(tree) ? tree : path;

    return km_fail(error, KM_ERR_DENIED, "user %s cannot %s %s" KM_REMEDY "run chown %s%s %s", user,
                   verb, path, target == tree || S_ISDIR(st.st_mode) ? "-R " : "", user,
                   KM_SHELL_WORD(target));
}

enum km_err km_preflight_access_in(const char *tree, const char *path, int mode,
                                   struct km_error *error)
{
    struct stat st;

    if ((mode & X_OK) && stat(path, &st) == 0 && !S_ISDIR(st.st_mode))
        return km_fail(error, KM_ERR_IO, "%s: %s", path, strerror(ENOTDIR));
    if (has_access(path, mode))
        return KM_OK;
    if (errno == ENOENT && lstat(path, &st) != 0)
        return KM_OK;
    if (errno == ENOENT)
        return km_fail(
            error, KM_ERR_IO,
            "%s is a dangling symbolic link" KM_REMEDY "restore its target, or remove it", path);
    if (errno == EACCES)
        return explain_denial(tree, path, mode, error);

    return km_fail(error, KM_ERR_IO, "%s: %s", path, strerror(errno));
}

enum km_err km_preflight_access(const char *path, int mode, struct km_error *error)
{
    return km_preflight_access_in(NULL /* tree */, path, mode, error);
}

enum km_err km_preflight_access_or_create(const char *path, int mode, struct km_error *error)
{
    char copy[PATH_MAX];
    bool is_missing = !has_access(path, F_OK) && errno == ENOENT;

    /* open(2) creates the target of a dangling link, but mkdir(2) does not. */
    if (!is_missing || ((mode & X_OK) && km_file_exists(path)))
        return km_preflight_access(path, mode, error);

    snprintf(copy, sizeof(copy), "%s", path);
    const char *parent = dirname(copy);
    if (has_access(parent, W_OK | X_OK))
        return KM_OK;

    return km_fail(error, KM_ERR_IO, "cannot create %s: %s: %s", path, parent, strerror(errno));
}
