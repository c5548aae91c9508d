/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks this user's access to files, and explains a denial. The kernel decides, so groups, ACLs
 * and read-only file systems count. Main thread.
 */
#include "server/preflight.h"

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

static enum km_err explain_denial(const char *path, int mode, struct km_error *error)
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
                       "user %s cannot %s %s, because it cannot enter %s; give %s access to that "
                       "directory with chown or chmod, or move the file",
                       user, verb, path, nearest, user);
    if (st.st_uid == geteuid())
        return km_fail(error, KM_ERR_DENIED, "user %s cannot %s %s; run chmod u+rwX %s", user, verb,
                       path, path);

    return km_fail(error, KM_ERR_DENIED, "user %s cannot %s %s; run chown %s%s %s", user, verb,
                   path, S_ISDIR(st.st_mode) ? "-R " : "", user, path);
}

enum km_err km_preflight_access(const char *path, int mode, struct km_error *error)
{
    struct stat st;

    if ((mode & X_OK) && stat(path, &st) == 0 && !S_ISDIR(st.st_mode))
        return km_fail(error, KM_ERR_IO, "%s: %s", path, strerror(ENOTDIR));
    if (has_access(path, mode) || errno == ENOENT)
        return KM_OK;
    if (errno == EACCES)
        return explain_denial(path, mode, error);

    return km_fail(error, KM_ERR_IO, "%s: %s", path, strerror(errno));
}

enum km_err km_preflight_access_or_create(const char *path, int mode, struct km_error *error)
{
    char copy[PATH_MAX];

    if (has_access(path, F_OK) || errno != ENOENT)
        return km_preflight_access(path, mode, error);

    snprintf(copy, sizeof(copy), "%s", path);
    const char *parent = dirname(copy);
    if (has_access(parent, W_OK | X_OK))
        return KM_OK;

    return km_fail(error, KM_ERR_IO, "cannot create %s: %s: %s", path, parent, strerror(errno));
}
