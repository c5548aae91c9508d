/* SPDX-License-Identifier: Apache-2.0
 *
 * The data folder: who it belongs to (the identity file) and that one process uses it (a lock on
 * the folder itself). A folder with an identity file was provisioned completely, so whatever else
 * is missing in it was lost.
 */
#ifndef KM_DISK_DIRECTORY_H
#define KM_DISK_DIRECTORY_H

#include "server/disk/watermark.h"

#define KM_DISK_NAME_MAX 64
#define KM_DISK_IDENTITY_FILE "identity"
#define KM_DISK_DATABASE_FILE "raft.db"

struct km_disk_identity {
    char cluster[KM_DISK_NAME_MAX + 1], name[KM_DISK_NAME_MAX + 1];
    uint64_t server_id;
    uint8_t instance[KM_DISK_INSTANCE_LEN]; /* random, made with the folder; the database and the
                                               mark carry it too */
};

/* Opens `dir` and locks it for this process as long as `*ret_fd` is open. Errors: KM_ERR_NOT_FOUND,
 * KM_ERR_BUSY, KM_ERR_IO. */
enum km_err km_disk_directory_open(const char *dir, int *ret_fd, struct km_error *error) KM_CHECKED;

/* Reads and checks the identity file. Errors: KM_ERR_NOT_FOUND, KM_ERR_CORRUPT, KM_ERR_VERSION,
 * KM_ERR_IO. */
enum km_err km_disk_identity_read(int dir_fd, const char *dir, struct km_disk_identity *ret,
                                  struct km_error *error) KM_CHECKED;

/* Writes it, atomically and synced; it must not exist. Errors: KM_ERR_IO. */
enum km_err km_disk_identity_write(int dir_fd, const struct km_disk_identity *identity,
                                   struct km_error *error) KM_CHECKED;

/* Fills `ret` with a fresh instance. Errors: KM_ERR_ARG (a name that would not survive the file),
 * KM_ERR_IO. */
enum km_err km_disk_identity_init(const char *cluster, uint64_t server_id, const char *name,
                                  struct km_disk_identity *ret, struct km_error *error) KM_CHECKED;

#endif
