/* SPDX-License-Identifier: Apache-2.0
 *
 * The renewal timer's list. An entry gives its owner no rights: root only reads the link, and the
 * renewal runs as the user who made the link or who controls the path in it.
 */
#include "config.h"

#include "common/program/renewal/timer_list.h"

#include "common/client/client.h"
#include "common/util/file.h"
#include "common/util/quote.h"
#include "common/util/random_id.h"
#include "common/util/try.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <inttypes.h>
#include <libgen.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define LIST_DIR "/var/lib/keymoot-renew" /* as in tmpfiles.d and keymoot-renew.service */
#define LINKS_MAX 40                      /* as in Linux */

static const char *list_directory(void)
{
    const char *chosen = getenv("KEYMOOT_RENEW_DIR");

    return chosen ? chosen : LIST_DIR;
}

/* --- reading --- */

/* The owner and the target come from one descriptor, because the link can be exchanged. */
static void read_entry(int dir_fd, const char *name, struct timer_list *list)
{
    KM_CLEANUP(km_closep) int fd = openat(dir_fd, name, O_PATH | O_NOFOLLOW | O_CLOEXEC);
    char target[PATH_MAX] = "";
    struct stat st;

    if (fd < 0 || fstat(fd, &st) != 0 || readlinkat(fd, "", target, sizeof(target) - 1) <= 0 ||
        target[0] != '/')
        return;

    list->entries = reallocarray(list->entries, list->n + 1, sizeof(*list->entries));
    km_check_allocation(list->entries != NULL);
    list->entries[list->n] = (struct timer_entry){strdup(target), st.st_uid};
    km_check_allocation(list->entries[list->n++].config != NULL);
}

static int compare_entries(const void *left, const void *right)
{
    const struct timer_entry *a = left;
    const struct timer_entry *b = right;

    if (a->owner != b->owner)
        return a->owner < b->owner ? -1 : 1;
    return strcmp(a->config, b->config);
}

enum km_err timer_list_read(struct timer_list *ret, struct km_error *error)
{
    DIR *dir = opendir(list_directory());

    if (!dir && errno == ENOENT)
        return KM_OK;
    if (!dir)
        return km_fail(error, KM_ERR_IO, "cannot list %s: %s" KM_REMEDY "give it mode 1777",
                       list_directory(), strerror(errno));

    int dir_fd = dirfd(dir);
    for (const struct dirent *entry; dir_fd >= 0 && (entry = readdir(dir));)
        read_entry(dir_fd, entry->d_name, ret);
    closedir(dir);

    if (ret->n > 0)
        qsort(ret->entries, ret->n, sizeof(*ret->entries), compare_entries);
    return KM_OK;
}

void timer_list_fini(struct timer_list *list)
{
    for (size_t i = 0; i < list->n; i++)
        free(list->entries[i].config);
    free(list->entries);
}

/* --- who controls a path --- */

/* Notes the owner of one component in `*user`. Returns false if several users control it. */
static bool note_owner(const struct stat *st, uid_t *user)
{
    bool is_sticky = S_ISDIR(st->st_mode) && (st->st_mode & S_ISVTX);

    if (st->st_uid == 0)
        return S_ISLNK(st->st_mode) || is_sticky || !(st->st_mode & (S_IWGRP | S_IWOTH));
    if (*user == 0)
        *user = st->st_uid;
    return *user == st->st_uid;
}

/* Examines each component of the absolute `path`, and of the links in it. If all are root's, then
 * nobody else can change them afterwards. */
static enum km_err find_controller(const char *path, uid_t *ret, struct km_error *error)
{
    char rest[PATH_MAX];
    int n_links = 0;

    *ret = 0;
    snprintf(rest, sizeof(rest), "%s", path);
    for (size_t len = 0; rest[len] != '\0';) {
        const size_t parent_len = len;
        char prefix[PATH_MAX];
        char target[PATH_MAX] = "";
        struct stat st;

        len += 1 + strcspn(rest + len + 1, "/");
        snprintf(prefix, sizeof(prefix), "%.*s", (int)len, rest);
        if (lstat(prefix, &st) != 0)
            return km_fail(error, KM_ERR_IO, "cannot examine %s: %s", prefix, strerror(errno));
        if (!note_owner(&st, ret))
            return km_fail(error, KM_ERR_DENIED,
                           "several users can change %s through %s" KM_REMEDY
                           "correct its owner and mode",
                           path, prefix);
        if (!S_ISLNK(st.st_mode))
            continue;

        /* Begin again, with the link's target in its place. */
        if (++n_links > LINKS_MAX || readlink(prefix, target, sizeof(target) - 1) <= 0 ||
            snprintf(prefix, sizeof(prefix), "%.*s%s%s", target[0] == '/' ? 0 : (int)parent_len + 1,
                     rest, target, rest + len) >= PATH_MAX)
            return km_fail(error, KM_ERR_IO, "cannot follow the links in %s", path);

        strcpy(rest, prefix);
        len = 0;
    }

    return KM_OK;
}

enum km_err timer_find_user(const char *config, uid_t owner, uid_t *ret, struct km_error *error)
{
    *ret = owner;
    return owner == 0 ? find_controller(config, ret, error) : KM_OK;
}

/* True if `certificate` is in the directory of `config`, and either has its name before the suffix,
 * or could be replaced by other users anyway. Both paths are absolute. */
static bool is_beside(const char *config, const char *certificate)
{
    const char *name = strrchr(config, '/') + 1;
    const size_t len = (size_t)(name - config);
    char directory[PATH_MAX];
    uid_t user;

    if (strncmp(config, certificate, len) != 0 || strchr(certificate + len, '/'))
        return false;

    snprintf(directory, sizeof(directory), "%.*s", (int)len, config);
    return strncmp(name, certificate + len, strcspn(name, ".") + 1) == 0 ||
           find_controller(directory, &user, NULL) != KM_OK || user != 0;
}

enum km_err timer_check_reach(const char *config, const char *certificate, struct km_error *error)
{
    char absolute[PATH_MAX];
    struct stat st;
    uid_t user;

    if (geteuid() != 0)
        return KM_OK;
    if (!km_path_absolute(config, absolute))
        return km_fail(error, KM_ERR_DENIED, "cannot examine %s: %s", config, strerror(errno));

    if (find_controller(absolute, &user, NULL) == KM_OK &&
        (user == 0 || (stat(certificate, &st) == 0 && st.st_uid == user)))
        return KM_OK;
    if (is_beside(absolute, certificate))
        return KM_OK;

    return km_fail(error, KM_ERR_DENIED,
                   "another user can change %s, and does not own %s" KM_REMEDY
                   "give both files to one user",
                   config, certificate);
}

/* --- checking and adding --- */

static bool is_same_file(const char *a, const char *b)
{
    return km_file_stamp(a) != 0 && km_file_stamp(a) == km_file_stamp(b);
}

static bool is_in_default_directory(const char *config)
{
    char resolved[PATH_MAX];

    return is_same_file(config, CLI_CONF_DIR "/client.conf") ||
           (realpath(config, resolved) &&
            fnmatch(CLI_CONF_DIR "/admin/*.conf", resolved, FNM_PATHNAME) == 0);
}

/* A user can replace a file, and keep its owner, only if the file is that user's. */
static enum km_err check_access(const char *config, uid_t user, struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    char copy[PATH_MAX];
    struct stat st;

    if (user == 0)
        return KM_OK;

    KM_TRY(km_client_conf_read(config, &conf, error));
    snprintf(copy, sizeof(copy), "%s", conf.certificate);

    const char *const paths[] = {conf.key, conf.certificate, config, dirname(copy), NULL};
    for (const char *const *path = paths; *path; path++)
        if (stat(*path, &st) != 0 || st.st_uid != user)
            return km_fail(error, KM_ERR_DENIED,
                           "the timer would renew %s as user %u, who does not own %s" KM_REMEDY
                           "change that with chown, and run `keymoot renew --register --config %s`",
                           config, (unsigned)user, *path, KM_SHELL_WORD(config));
    return KM_OK;
}

/* Does timer_check. `*ret_is_own` says that the list has the caller's own entry for `config`. */
static enum km_err check(const char *config, bool *ret_is_own, struct km_error *error)
{
    KM_CLEANUP(timer_list_fini) struct timer_list list = {0};
    struct km_error cause = {0};

    if (!km_file_exists(list_directory()))
        return km_fail(error, KM_ERR_CLOSED,
                       "this machine has no " TIMER_UNIT KM_REMEDY
                       "run an agent for %s, or schedule `keymoot renew --config %s` daily",
                       config, KM_SHELL_WORD(config));
    if (is_in_default_directory(config))
        return KM_OK;

    KM_TRY(timer_list_read(&list, error));

    enum km_err err = km_fail(
        &cause, KM_ERR_NOT_FOUND,
        TIMER_UNIT
        " does not cover %s" KM_REMEDY
        "run `keymoot renew --register --config %s` as root, or as the owner of its directory",
        config, KM_SHELL_WORD(config));
    for (size_t i = 0; i < list.n && err; i++) {
        const struct timer_entry *entry = &list.entries[i];
        uid_t user;

        if (!is_same_file(entry->config, config))
            continue;

        *ret_is_own |= entry->owner == geteuid();
        err = timer_find_user(entry->config, entry->owner, &user, &cause);
        if (!err)
            err = check_access(entry->config, user, &cause);
    }

    return err ? km_fail_from(error, err, &cause) : KM_OK;
}

enum km_err timer_check(const char *config, struct km_error *error)
{
    return check(config, &(bool){false}, error);
}

enum km_err timer_add(const char *config, struct km_error *error)
{
    char absolute[PATH_MAX];
    char link[PATH_MAX];
    bool is_own = false;
    uid_t user;

    enum km_err err = check(config, &is_own, error);
    if (!err || err == KM_ERR_CLOSED || is_own)
        return err;

    /* An entry that cannot work would only make the timer fail. */
    if (!km_path_absolute(config, absolute))
        return km_fail(error, KM_ERR_IO, "cannot examine %s: %s", config, strerror(errno));
    KM_TRY(timer_find_user(absolute, geteuid(), &user, error));
    KM_TRY(check_access(absolute, user, error));

    /* Another user could take a predictable name first. */
    snprintf(link, sizeof(link), "%s/%016" PRIx64, list_directory(), km_random_id());
    if (symlink(absolute, link) != 0)
        return km_fail(error, KM_ERR_IO,
                       "cannot add %s to %s: %s" KM_REMEDY
                       "run `keymoot renew --register --config %s` as root",
                       config, list_directory(), strerror(errno), KM_SHELL_WORD(config));

    return km_file_sync_parent(link, error);
}
