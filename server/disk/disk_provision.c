/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates a data directory. The identity file is written last, so a directory that has one is
 * complete. Runs on the caller's thread.
 */
#include "server/disk/disk_sqlite.h"

#include "server/disk/directory.h"
#include "server/disk/sql.h"

#include <dirent.h>
#include <errno.h>
#include <libgen.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static enum km_err expect_empty(int dir_fd, const char *dir, struct km_error *error)
{
    if (faccessat(dir_fd, KM_DISK_IDENTITY_FILE, F_OK, AT_SYMLINK_NOFOLLOW) == 0)
        return km_fail(error, KM_ERR_EXISTS, "%s: already contains a server's data", dir);

    int fd = openat(dir_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    DIR *stream = fd >= 0 ? fdopendir(fd) : NULL;
    if (!stream) {
        if (fd >= 0)
            close(fd);
        return km_fail(error, KM_ERR_IO, "%s: %s", dir, strerror(errno));
    }

    enum km_err err = KM_OK;
    struct dirent *entry;
    while (!err && (entry = readdir(stream)))
        if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0 &&
            strcmp(entry->d_name, "lost+found") != 0)
            err = km_fail(error, KM_ERR_EXISTS,
                          "%s: not empty (contains %s); choose an empty or new directory", dir,
                          entry->d_name);

    closedir(stream);
    return err;
}

/* Makes the directory entry of `dir` durable. */
static bool sync_parent(const char *dir)
{
    char *copy = strdup(dir);
    int fd = copy ? open(dirname(copy), O_RDONLY | O_DIRECTORY | O_CLOEXEC) : -1;
    bool is_ok = fd >= 0 && fsync(fd) == 0;

    if (fd >= 0)
        close(fd);
    free(copy);
    return is_ok;
}

enum km_err km_disk_provision(const char *dir, const char *cluster, uint64_t server_id,
                              const char *name, struct km_error *error)
{
    struct km_disk_identity identity;
    int dir_fd = -1;
    enum km_err err = km_disk_identity_init(cluster, server_id, name, &identity, error);

    if (err)
        return err;
    if (mkdir(dir, 0700) != 0 && errno != EEXIST)
        return km_fail(error, KM_ERR_IO, "cannot create %s: %s", dir, strerror(errno));

    err = km_disk_directory_open(dir, &dir_fd, error);
    if (err)
        return err;

    err = expect_empty(dir_fd, dir, error);
    if (err)
        goto out;
    if (fchmod(dir_fd, 0700) != 0) {
        err = km_fail(error, KM_ERR_IO, "cannot set the mode of %s to 0700: %s", dir,
                      strerror(errno));
        goto out;
    }

    struct km_sql_meta meta = {.first = 1};
    struct km_watermark_state watermark = {0};
    memcpy(meta.instance, identity.instance, sizeof(meta.instance));
    memcpy(watermark.instance, identity.instance, sizeof(watermark.instance));
    err = km_sql_create(dir, &meta, error);
    if (err)
        goto out;
    if (km_watermark_create(dir_fd, &watermark) != KM_OK || fsync(dir_fd) != 0 ||
        !sync_parent(dir)) {
        err = km_fail(error, KM_ERR_IO, "%s: %s", dir, strerror(errno));
        goto out;
    }

    err = km_disk_identity_write(dir_fd, &identity, error);

out:
    close(dir_fd);
    return err;
}
