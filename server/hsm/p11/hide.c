/* SPDX-License-Identifier: Apache-2.0
 *
 * Landlock knows what is allowed and no exceptions from it. So everything is allowed that lies beside the way to a
 * hidden path: of each folder on the way, all entries but those that lead on.
 */
#define _GNU_SOURCE /* O_PATH */
#include "cage.h"

#include <dirent.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/landlock.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define TRUNCATE (1ULL << 14) /* from the third version on */
#define FILE_RIGHTS (LANDLOCK_ACCESS_FS_READ_FILE | LANDLOCK_ACCESS_FS_WRITE_FILE)
#define FOLDER_RIGHTS                                                                                                  \
    (FILE_RIGHTS | LANDLOCK_ACCESS_FS_REMOVE_DIR | LANDLOCK_ACCESS_FS_REMOVE_FILE | LANDLOCK_ACCESS_FS_MAKE_DIR |      \
     LANDLOCK_ACCESS_FS_MAKE_REG | LANDLOCK_ACCESS_FS_MAKE_SYM | LANDLOCK_ACCESS_FS_MAKE_FIFO |                        \
     LANDLOCK_ACCESS_FS_MAKE_SOCK)
/* Moving files between folders: from the second version on, and forbidden unless allowed. */
#define REFER (1ULL << 13)

struct hiding {
    int rules;
    uint64_t rights;
    char (*paths)[PATH_MAX]; /* without links, "" for / */
    size_t n;
};

enum place { BESIDE, ON_THE_WAY, HIDDEN };

static enum place place_of(const struct hiding *hiding, const char *path)
{
    enum place place = BESIDE;
    size_t len = strlen(path);

    for (size_t i = 0; i < hiding->n; i++) {
        const char *hidden = hiding->paths[i];
        if (strncmp(hidden, path, len) == 0 && hidden[len] == '\0')
            return HIDDEN;
        if (strncmp(hidden, path, len) == 0 && hidden[len] == '/')
            place = ON_THE_WAY;
    }
    return place;
}

static bool allow(const struct hiding *hiding, const char *path)
{
    struct landlock_path_beneath_attr rule = {.allowed_access = hiding->rights};
    struct stat st;
    bool is_done;

    rule.parent_fd = open(path, O_PATH | O_NOFOLLOW | O_CLOEXEC);
    if (rule.parent_fd < 0 || fstat(rule.parent_fd, &st) != 0)
        return rule.parent_fd < 0; /* it is gone, or not ours to open: then it needs no rule */
    if (!S_ISDIR(st.st_mode))
        rule.allowed_access &= FILE_RIGHTS | TRUNCATE;
    is_done = S_ISLNK(st.st_mode) || /* where it leads has rules of its own */
              syscall(SYS_landlock_add_rule, hiding->rules, LANDLOCK_RULE_PATH_BENEATH, &rule, 0) == 0;
    close(rule.parent_fd);
    return is_done;
}

static bool allow_beside(const struct hiding *hiding, char *path);

/* What is called `name` in the folder `path`, which has PATH_MAX bytes and is left as it was. */
static bool look_at(const struct hiding *hiding, char *path, const char *name, size_t name_len)
{
    size_t len = strlen(path);
    bool is_done = true;

    if (len + 1 + name_len >= PATH_MAX || (name[0] == '.' && (name_len == 1 || (name_len == 2 && name[1] == '.'))))
        return true;
    snprintf(path + len, PATH_MAX - len, "/%.*s", (int)name_len, name);
    if (place_of(hiding, path) == ON_THE_WAY)
        is_done = allow_beside(hiding, path);
    else if (place_of(hiding, path) == BESIDE)
        is_done = allow(hiding, path);
    path[len] = '\0';
    return is_done;
}

/* A folder on the way that may not be listed has nothing for the library but, perhaps, farther down. */
static bool allow_beside(const struct hiding *hiding, char *path)
{
    size_t len = strlen(path);
    DIR *dir = opendir(len > 0 ? path : "/");
    struct dirent *entry;
    bool is_done = true;

    while (dir && is_done && (entry = readdir(dir)))
        is_done = look_at(hiding, path, entry->d_name, strlen(entry->d_name));
    if (dir)
        closedir(dir);
    for (size_t i = 0; !dir && is_done && i < hiding->n; i++) {
        const char *next = hiding->paths[i] + len;
        if (strncmp(hiding->paths[i], path, len) == 0 && next[0] == '/')
            is_done = look_at(hiding, path, next + 1, strcspn(next + 1, "/"));
    }
    return is_done;
}

/* Without links, also if its last part does not exist yet. */
static bool resolve(const char *path, char ret[PATH_MAX])
{
    const char *name = strrchr(path, '/');
    char folder[PATH_MAX];
    size_t len;

    if (!name || (size_t)(name - path) >= sizeof(folder))
        return false;
    if (realpath(path, ret))
        return true;
    memcpy(folder, path, (size_t)(name - path));
    folder[name - path] = '\0';
    if (!realpath(folder[0] != '\0' ? folder : "/", ret))
        return false;
    len = strcmp(ret, "/") == 0 ? 0 : strlen(ret);
    return (size_t)snprintf(ret + len, PATH_MAX - len, "%s", name) < PATH_MAX - len;
}

bool km_cage_hide(char *const *paths, size_t n)
{
    struct hiding hiding = {.rights = FOLDER_RIGHTS, .paths = calloc(n + 1, sizeof(*hiding.paths))};
    struct landlock_ruleset_attr attr = {0};
    long version = syscall(SYS_landlock_create_ruleset, NULL, 0, LANDLOCK_CREATE_RULESET_VERSION);
    char path[PATH_MAX] = "";
    bool is_done;

    if (!hiding.paths || version < 1) {
        free(hiding.paths);
        return false;
    }
    for (size_t i = 0; i < n; i++)
        hiding.n += resolve(paths[i], hiding.paths[hiding.n]);
    if (version > 1)
        hiding.rights |= REFER;
    if (version > 2)
        hiding.rights |= TRUNCATE;
    attr.handled_access_fs = hiding.rights;
    hiding.rules = (int)syscall(SYS_landlock_create_ruleset, &attr, sizeof(attr.handled_access_fs), 0);
    is_done =
        hiding.rules >= 0 && allow_beside(&hiding, path) && syscall(SYS_landlock_restrict_self, hiding.rules, 0) == 0;
    if (hiding.rules >= 0)
        close(hiding.rules);
    free(hiding.paths);
    return is_done;
}
