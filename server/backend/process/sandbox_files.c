/* SPDX-License-Identifier: Apache-2.0
 *
 * The Landlock rules of the HSM process. Vendors keep their files anywhere, so the rules have
 * to be a deny list, but Landlock can only allow. The directories above a protected path therefore
 * get no rule, and each of their other entries gets one. Nothing can be created, renamed or removed
 * in those directories, and files that appear there later are inaccessible.
 */
#define _GNU_SOURCE /* O_PATH */
#include "server/backend/process/sandbox.h"

#include "common/util/array.h"
#include "common/util/try.h"
#include "server/backend/process/child_spawn.h"
#include "common/seal/secret_source.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/landlock.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define PATHS_MAX 128 /* with the symbolic links that lead to them; also ends a loop of links */

/* In ascending order of precedence. */
enum protection { UNPROTECTED, READ_ONLY, ANCESTOR, HIDDEN };

struct rules {
    const struct km_hsm_conf *conf;
    int ruleset;
    uint64_t rights; /* all that the ruleset handles */
    size_t n_paths;
    struct {
        char name[PATH_MAX]; /* absolute; only the last component can be a link */
        enum protection protection;
    } paths[PATHS_MAX];
};

/* --- the protected paths --- */

/* `path` has PATH_MAX bytes. The root directory is the empty string. */
static bool append_name(char *path, const char *name, size_t name_len)
{
    size_t len = strlen(path);

    if (len + 1 + name_len >= PATH_MAX) {
        errno = ENAMETOOLONG;
        return false;
    }

    path[len] = '/';
    memcpy(path + len + 1, name, name_len);
    path[len + 1 + name_len] = '\0';
    return true;
}

static void remove_name(char *path)
{
    char *slash = strrchr(path, '/');

    if (slash)
        *slash = '\0';
}

static bool add_path(struct rules *rules, const char *path, enum protection protection)
{
    if (rules->n_paths == PATHS_MAX) {
        errno = ELOOP;
        return false;
    }

    strcpy(rules->paths[rules->n_paths].name, path);
    rules->paths[rules->n_paths++].protection = protection;
    return true;
}

/* Follows `path` from the directory `resolved`. Unlike realpath(3), it accepts missing components
 * and protects each symbolic link, which the library could otherwise point at a file of its own. */
static bool resolve(struct rules *rules, char *resolved, const char *path)
{
    char target[PATH_MAX];

    if (path[0] == '/')
        resolved[0] = '\0';

    while (*path) {
        const char *name = path;
        size_t len = strcspn(name, "/");

        path += len + (name[len] == '/');
        if (len == 0 || (len == 1 && name[0] == '.'))
            continue;
        if (len == 2 && strncmp(name, "..", 2) == 0) {
            remove_name(resolved);
            continue;
        }

        if (!append_name(resolved, name, len))
            return false;

        ssize_t target_len = readlink(resolved, target, sizeof(target) - 1);
        if (target_len < 0)
            continue;

        target[target_len] = '\0';

        if (!add_path(rules, resolved, READ_ONLY))
            return false;

        remove_name(resolved);
        if (!resolve(rules, resolved, target))
            return false;
    }

    return true;
}

static bool protect(struct rules *rules, const char *const *paths, enum protection protection)
{
    for (; paths && *paths; paths++) {
        char resolved[PATH_MAX] = "";

        if (**paths != '/' && !getcwd(resolved, sizeof(resolved)))
            return false;
        if (strcmp(resolved, "/") == 0)
            resolved[0] = '\0';
        if (!resolve(rules, resolved, *paths) || !add_path(rules, resolved, protection))
            return false;
    }

    return true;
}

/* --- classifying directory entries --- */

static bool is_same_file(const char *path, const struct stat *file)
{
    struct stat other;

    return stat(path, &other) == 0 && other.st_dev == file->st_dev && other.st_ino == file->st_ino;
}

static bool is_named_in_hsm_section(const struct km_hsm_conf *conf, const struct stat *file)
{
    char pin[PATH_MAX];

    for (const char *const *variable = conf->environment; variable && *variable; variable++) {
        const char *equals = strchr(*variable, '=');

        if (equals && is_same_file(equals + 1, file))
            return true;
    }

    return is_same_file(conf->library, file) ||
           (km_source_path(conf->pin, pin) && is_same_file(pin, file));
}

/* True if `text` begins with `prefix` and continues with `next`. */
static bool continues_with(const char *text, const char *prefix, char next)
{
    size_t len = strlen(prefix);

    return strncmp(text, prefix, len) == 0 && text[len] == next;
}

static bool are_siblings(const char *a, const char *b)
{
    size_t directory_len = (size_t)(strrchr(a, '/') - a) + 1;

    return strncmp(a, b, directory_len) == 0 && !strchr(b + directory_len, '/');
}

/* The configuration does not name every secret. Examples are the previous master key, the CA's
 * key and data.old. */
static bool is_likely_secret(const struct rules *rules, const char *hidden, const char *path,
                             const struct stat *file)
{
    bool is_private_file = S_ISREG(file->st_mode) && !(file->st_mode & S_IROTH);

    if (!are_siblings(path, hidden) || is_named_in_hsm_section(rules->conf, file))
        return false;
    return is_private_file || continues_with(path, hidden, '.');
}

static enum protection protection_of(const struct rules *rules, const char *path,
                                     const struct stat *file)
{
    enum protection strongest = UNPROTECTED;

    for (size_t i = 0; i < rules->n_paths; i++) {
        const char *name = rules->paths[i].name;
        enum protection protection = UNPROTECTED;

        /* A rule applies to the inode, so a rule for a hard link would expose the protected
         * file. */
        if (strcmp(name, path) == 0 || (S_ISREG(file->st_mode) && is_same_file(name, file)))
            protection = rules->paths[i].protection;
        else if (continues_with(name, path, '/'))
            protection = ANCESTOR;
        else if (rules->paths[i].protection == HIDDEN && is_likely_secret(rules, name, path, file))
            protection = HIDDEN;

        if (protection > strongest)
            strongest = protection;
    }

    return strongest;
}

/* --- the ruleset --- */

static bool allow_entries(const struct rules *rules, char *directory);

static bool allow_file(const struct rules *rules, char *path, int fd)
{
    struct landlock_path_beneath_attr rule = {.allowed_access = rules->rights, .parent_fd = fd};
    struct stat file;

    if (fstat(fd, &file) != 0 || S_ISLNK(file.st_mode))
        return true;

    enum protection protection = protection_of(rules, path, &file);
    if (protection == HIDDEN)
        return true;
    if (protection == ANCESTOR)
        return allow_entries(rules, path);

    if (protection == READ_ONLY)
        rule.allowed_access = LANDLOCK_ACCESS_FS_READ_FILE;
    else if (!S_ISDIR(file.st_mode))
        rule.allowed_access &= KM_LANDLOCK_FILE_RIGHTS | KM_LANDLOCK_TRUNCATE;

    /* EBADFD: a file of an internal file system, which Landlock does not restrict. */
    long rc = syscall(SYS_landlock_add_rule, rules->ruleset, LANDLOCK_RULE_PATH_BENEATH, &rule, 0);
    return rc == 0 || errno == EBADFD;
}

/* An entry that cannot be opened gets no rule, and so stays inaccessible. */
static bool allow_entry(const struct rules *rules, char *directory, const char *name,
                        size_t name_len)
{
    if (!append_name(directory, name, name_len))
        return true;

    KM_CLEANUP(km_closep) int fd = open(directory, O_PATH | O_NOFOLLOW | O_CLOEXEC);
    bool is_ok = fd < 0 || allow_file(rules, directory, fd);

    remove_name(directory);
    return is_ok;
}

static bool allow_entries(const struct rules *rules, char *directory)
{
    DIR *listing = opendir(directory[0] ? directory : "/");
    bool is_ok = true;

    if (listing) {
        for (struct dirent *entry = readdir(listing); is_ok && entry; entry = readdir(listing))
            if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0)
                is_ok = allow_entry(rules, directory, entry->d_name, strlen(entry->d_name));

        closedir(listing);
        return is_ok;
    }

    /* The directory cannot be listed, but the entries that lead to protected paths are known. */
    for (size_t i = 0; is_ok && i < rules->n_paths; i++) {
        const char *name = rules->paths[i].name + strlen(directory) + 1;

        if (continues_with(rules->paths[i].name, directory, '/'))
            is_ok = allow_entry(rules, directory, name, strcspn(name, "/"));
    }

    return is_ok;
}

static bool enforce(struct rules *rules)
{
    char root[PATH_MAX] = "";

    rules->ruleset = km_sandbox_new_ruleset(&rules->rights);
    if (rules->ruleset < 0)
        return false;

    bool is_ok =
        allow_entries(rules, root) && syscall(SYS_landlock_restrict_self, rules->ruleset, 0) == 0;
    close(rules->ruleset);
    return is_ok;
}

bool km_sandbox_restrict_files(const struct km_hsm_conf *conf)
{
    /* Operators type backup shares at terminals. */
    static const char *const terminals[] = {"/dev/tty", "/dev/pts", "/dev/console", NULL};
    static const char *const names[] = {"keymootd", KM_ADMIN_PROGRAM, KM_KEY_PROGRAM,
                                        KM_HSM_PROGRAM, KM_FETCH_PROGRAM};
    char paths[KM_COUNT(names)][PATH_MAX];
    const char *programs[KM_COUNT(names) + 1] = {NULL};

    for (size_t i = 0; i < KM_COUNT(names); i++)
        programs[i] = km_program_path(names[i], paths[i]);

    KM_CLEANUP(km_freep) struct rules *rules = calloc(1, sizeof(*rules));
    if (!rules)
        return false;

    rules->conf = conf;
    return protect(rules, conf->hidden, HIDDEN) && protect(rules, terminals, HIDDEN) &&
           protect(rules, conf->read_only, READ_ONLY) && protect(rules, programs, READ_ONLY) &&
           enforce(rules);
}

bool km_sandbox_is_within(const char *path, const char *directory)
{
    KM_CLEANUP(km_freep) struct rules *rules = calloc(1, sizeof(*rules));
    if (!rules || !protect(rules, (const char *[]){directory, NULL}, HIDDEN))
        return false;

    size_t first = rules->n_paths;
    const char *top = rules->paths[first - 1].name;

    /* This also lists the links on the way, any of which could be replaced. */
    protect(rules, (const char *[]){path, NULL}, HIDDEN);
    for (size_t i = first; i < rules->n_paths; i++)
        if (continues_with(rules->paths[i].name, top, '/') ||
            strcmp(rules->paths[i].name, top) == 0)
            return true;
    return false;
}
