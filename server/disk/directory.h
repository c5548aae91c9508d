/* SPDX-License-Identifier: Apache-2.0
 *
 * The lock and the identity file of the directory that holds a server's Raft state. The lock
 * keeps other processes out. The identity file names the owning server and is written last
 * during provisioning, so if it exists, any other missing file has been lost.
 */
#pragma once

#include "server/disk/watermark.h"

#include <limits.h>

#define KM_DISK_NAME_MAX 64
#define KM_DISK_IDENTITY_FILE "identity"
#define KM_DISK_DATABASE_FILE "raft.db"

struct km_disk_identity {
    char cluster[KM_DISK_NAME_MAX + 1], name[KM_DISK_NAME_MAX + 1];
    uint64_t server_id;

    /* A random id, chosen during provisioning. The database and the watermark contain it too. */
    uint8_t instance[KM_DISK_INSTANCE_LEN];
};

/* Writes "`directory`/`name`" to `ret`, and returns `ret`. */
char *km_disk_path(const char *directory, const char *name, char ret[PATH_MAX]);

/* Opens `dir` and locks it until `*ret_fd` is closed. Errors: KM_ERR_NOT_FOUND, KM_ERR_BUSY,
 * KM_ERR_IO. */
enum km_err km_disk_directory_open(const char *dir, int *ret_fd, struct km_error *error) KM_CHECKED;

/* As km_disk_directory_open, without the lock. */
enum km_err km_disk_directory_open_unlocked(const char *dir, int *ret_fd,
                                            struct km_error *error) KM_CHECKED;

/* Reads and verifies the identity file. `dir` is used in messages only. Errors:
 * KM_ERR_NOT_FOUND, KM_ERR_CORRUPT, KM_ERR_VERSION, KM_ERR_TOO_OLD, KM_ERR_IO. */
enum km_err km_disk_identity_read(int dir_fd, const char *dir, struct km_disk_identity *ret,
                                  struct km_error *error) KM_CHECKED;

/* Creates the identity file atomically and durably. It must not exist yet. Errors: KM_ERR_IO. */
enum km_err km_disk_identity_write(int dir_fd, const struct km_disk_identity *identity,
                                   struct km_error *error) KM_CHECKED;

/* Fills `*ret` with the given values and a new instance id. Errors: KM_ERR_ARG (invalid name or
 * id), KM_ERR_IO. */
enum km_err km_disk_identity_init(const char *cluster, uint64_t server_id, const char *name,
                                  struct km_disk_identity *ret, struct km_error *error) KM_CHECKED;
