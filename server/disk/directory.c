/* SPDX-License-Identifier: Apache-2.0
 *
 * Locks the data directory, and reads and writes its identity file. The file is text, so that an
 * operator can see which server owns the directory. Its last line is a checksum of the others.
 * docs/formats/storage.md describes the format. Runs on the thread that starts the server.
 */
#include "server/disk/directory.h"

#include "common/util/try.h"
#include "server/disk/crc32c.h"

#include "common/util/hex.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/random.h>
#include <unistd.h>

#define NO_DATA_ADVICE                                                                            \
    "if its data is lost, replace this server with `keymoot cluster remove`, `invite` and "       \
    "`join`; use `keymoot restore` only if all servers are lost, and `keymootd --init` only for " \
    "a new cluster"

#define FIRST_LINE "keymoot data folder" /* part of the file format */
#define FORMAT_VERSION 5
#define FILE_MAX 1024

char *km_disk_path(const char *directory, const char *name, char ret[PATH_MAX])
{
    snprintf(ret, PATH_MAX, "%.4000s/%s", directory, name);
    return ret;
}

enum km_err km_disk_directory_open_unlocked(const char *dir, int *ret_fd, struct km_error *error)
{
    int fd = open(dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd < 0 && (errno == ENOENT || errno == ENOTDIR))
        return km_fail(error, KM_ERR_NOT_FOUND,
                       "%s: %s" KM_REMEDY "check that its file system is mounted; " NO_DATA_ADVICE,
                       dir, strerror(errno));
    if (fd < 0)
        return km_fail(error, KM_ERR_IO, "%s: %s", dir, strerror(errno));

    *ret_fd = fd;
    return KM_OK;
}

enum km_err km_disk_directory_open(const char *dir, int *ret_fd, struct km_error *error)
{
    int fd = -1;

    KM_TRY(km_disk_directory_open_unlocked(dir, &fd, error));

    if (flock(fd, LOCK_EX | LOCK_NB) != 0) {
        int saved = errno;
        close(fd);
        if (saved == EWOULDBLOCK)
            return km_fail(error, KM_ERR_BUSY, "%s: in use by another process", dir);
        return km_fail(error, KM_ERR_IO, "cannot lock %s: %s", dir, strerror(saved));
    }

    *ret_fd = fd;
    return KM_OK;
}

static bool is_valid_name(const char *name)
{
    size_t len = strlen(name);
    if (len == 0 || len > KM_DISK_NAME_MAX)
        return false;

    for (size_t i = 0; i < len; i++)
        if (name[i] <= ' ' || name[i] > '~')
            return false;

    return true;
}

enum km_err km_disk_identity_init(const char *cluster, uint64_t server_id, const char *name,
                                  struct km_disk_identity *ret, struct km_error *error)
{
    if (!is_valid_name(cluster))
        return km_fail(error, KM_ERR_ARG,
                       "cluster name: expected 1 to %d printable characters without spaces",
                       KM_DISK_NAME_MAX);
    if (!is_valid_name(name))
        return km_fail(error, KM_ERR_ARG,
                       "server name: expected 1 to %d printable characters without spaces",
                       KM_DISK_NAME_MAX);
    if (server_id == 0)
        return km_fail(error, KM_ERR_ARG, "server id: expected a positive number");

    struct km_disk_identity identity = {.server_id = server_id};
    strcpy(identity.cluster, cluster);
    strcpy(identity.name, name);
    if (getrandom(identity.instance, sizeof(identity.instance), 0) !=
        (ssize_t)sizeof(identity.instance))
        return km_fail(error, KM_ERR_IO, "getrandom: %s", strerror(errno));

    *ret = identity;
    return KM_OK;
}

/* Formats the contents of the identity file and returns their length. */
static size_t format_identity(const struct km_disk_identity *identity, char text[FILE_MAX])
{
    char instance[2 * KM_DISK_INSTANCE_LEN + 1];

    km_hex_encode(identity->instance, KM_DISK_INSTANCE_LEN, instance, sizeof(instance));
    int len = snprintf(text, FILE_MAX,
                       FIRST_LINE
                       " %d\ncluster %s\nserver %llu\nname %s\ninstance %s\nstate initialised\n",
                       FORMAT_VERSION, identity->cluster, (unsigned long long)identity->server_id,
                       identity->name, instance);

    len += snprintf(text + len, (size_t)(FILE_MAX - len), "crc %08x\n",
                    km_crc32c(0, text, (size_t)len));
    return (size_t)len;
}

enum km_err km_disk_identity_write(int dir_fd, const struct km_disk_identity *identity,
                                   struct km_error *error)
{
    char text[FILE_MAX];
    size_t len = format_identity(identity, text);

    int fd =
        openat(dir_fd, KM_DISK_IDENTITY_FILE ".new", O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);

    if (fd < 0)
        return km_fail(error, KM_ERR_IO, KM_DISK_IDENTITY_FILE ".new: %s", strerror(errno));

    bool is_ok = write(fd, text, len) == (ssize_t)len && fsync(fd) == 0;
    close(fd);
    if (!is_ok ||
        renameat(dir_fd, KM_DISK_IDENTITY_FILE ".new", dir_fd, KM_DISK_IDENTITY_FILE) != 0 ||
        fsync(dir_fd) != 0)
        return km_fail(error, KM_ERR_IO, KM_DISK_IDENTITY_FILE ": cannot write: %s",
                       strerror(errno));

    return KM_OK;
}

enum km_err km_disk_identity_read(int dir_fd, const char *dir, struct km_disk_identity *ret,
                                  struct km_error *error)
{
    char text[FILE_MAX + 1];
    char expected[FILE_MAX];
    KM_CLEANUP(km_closep) int fd = openat(dir_fd, KM_DISK_IDENTITY_FILE, O_RDONLY | O_CLOEXEC);

    if (fd < 0 && errno == ENOENT)
        return km_fail(
            error, KM_ERR_NOT_FOUND,
            "%s: no identity file: this is not a data directory, or the file was lost" KM_REMEDY
                NO_DATA_ADVICE,
            dir);
    if (fd < 0)
        return km_fail(error, KM_ERR_IO, KM_DISK_IDENTITY_FILE ": %s", strerror(errno));

    ssize_t n = read(fd, text, FILE_MAX);
    if (n < 0)
        return km_fail(error, KM_ERR_IO, KM_DISK_IDENTITY_FILE ": %s", strerror(errno));

    text[n] = 0;

    int version = 0;
    unsigned crc;
    unsigned long long id = 0;
    char instance[2 * KM_DISK_INSTANCE_LEN + 1] = "";
    struct km_disk_identity identity = {0};

    if (sscanf(text, FIRST_LINE " %d", &version) == 1 && version > FORMAT_VERSION)
        return km_fail(error, KM_ERR_VERSION,
                       KM_DISK_IDENTITY_FILE ": format %d was written by a newer keymoot" KM_REMEDY
                                             "install that release",
                       version);

    int fields = sscanf(
        text,
        FIRST_LINE " %d cluster %64s server %llu name %64s instance %32s state initialised crc %8x",
        &version, identity.cluster, &id, identity.name, instance, &crc);
    identity.server_id = id;

    /* The checksum tells an earlier format from a damaged digit. */
    if (fields == 6 && version < FORMAT_VERSION &&
        crc == km_crc32c(0, text, (size_t)n - strlen("crc 01234567\n")))
        return km_fail(error, KM_ERR_TOO_OLD, KM_DISK_IDENTITY_FILE ": %s",
                       km_err_text(KM_ERR_TOO_OLD));

    /* Formatting the parsed values must reproduce the file exactly, including its checksum. */
    if (fields != 6 || !km_hex_decode(instance, identity.instance, KM_DISK_INSTANCE_LEN) ||
        format_identity(&identity, expected) != (size_t)n || memcmp(text, expected, (size_t)n) != 0)
        return km_fail(error, KM_ERR_CORRUPT,
                       KM_DISK_IDENTITY_FILE ": the file is damaged" KM_REMEDY
                                             "rebuild this server under a new id");

    *ret = identity;
    return KM_OK;
}
