/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates a data directory. The identity file is written last, so a directory that has one is
 * complete. Runs on the caller's thread.
 */
#include "server/disk/disk_sqlite.h"

#include "common/util/file.h"
#include "common/util/try.h"
#include "server/disk/directory.h"
#include "server/disk/sql.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

KM_DEFINE_CLEANUP(close_directory, DIR, closedir)

static enum km_err expect_empty(int dir_fd, const char *dir, struct km_error *error)
{
    const struct dirent *entry;

    if (faccessat(dir_fd, KM_DISK_IDENTITY_FILE, F_OK, AT_SYMLINK_NOFOLLOW) == 0)
        return km_fail(error, KM_ERR_EXISTS, "%s: already contains a server's data", dir);

    int fd = openat(dir_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    KM_CLEANUP(close_directory) DIR *stream = fd >= 0 ? fdopendir(fd) : NULL;
    if (!stream) {
        km_closep(&fd);
        return km_fail(error, KM_ERR_IO, "%s: %s", dir, strerror(errno));
    }

    while ((entry = readdir(stream)))
        if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0 &&
            strcmp(entry->d_name, "lost+found") != 0)
            return km_fail(error, KM_ERR_EXISTS,
                           "%s: not empty (contains %s)" KM_REMEDY
                           "choose an empty or new directory",
                           dir, entry->d_name);

    return KM_OK;
}

enum km_err km_disk_provision(const char *dir, const char *cluster, uint64_t server_id,
                              const char *name, struct km_error *error)
{
    KM_CLEANUP(km_closep) int dir_fd = -1;
    struct km_disk_identity identity;
    struct km_sql_meta meta = {.first = 1};
    struct km_watermark_state watermark = {0};

    KM_TRY(km_disk_identity_init(cluster, server_id, name, &identity, error));
    if (mkdir(dir, 0700) != 0 && errno != EEXIST)
        return km_fail(error, KM_ERR_IO, "cannot create %s: %s", dir, strerror(errno));

    KM_TRY(km_disk_directory_open(dir, &dir_fd, error));
    KM_TRY(expect_empty(dir_fd, dir, error));
    if (fchmod(dir_fd, 0700) != 0)
        return km_fail(error, KM_ERR_IO, "cannot set the mode of %s to 0700: %s", dir,
                       strerror(errno));

    memcpy(meta.instance, identity.instance, sizeof(meta.instance));
    memcpy(watermark.instance, identity.instance, sizeof(watermark.instance));
    KM_TRY(km_sql_create(dir, &meta, error));
    if (km_watermark_create(dir_fd, &watermark) != KM_OK || fsync(dir_fd) != 0 ||
        km_file_sync_parent(dir, NULL) != KM_OK)
        return km_fail(error, KM_ERR_IO, "%s: %s", dir, strerror(errno));

    return km_disk_identity_write(dir_fd, &identity, error);
}
