/* SPDX-License-Identifier: Apache-2.0
 *
 * The user that a server runs as, for commands that root runs on the server's files.
 */
#pragma once

#include "common/config/conf.h"

#include <sys/types.h>

/* Creates the directory `path` with mode 0700, unless it exists. If it is then empty and belongs to
 * root, and `uid` is not 0, it is given to `uid` and `gid`. Errors: KM_ERR_IO. */
enum km_err km_service_directory_create(const char *path, uid_t uid, gid_t gid,
                                        struct km_error *error) KM_CHECKED;

/* If the process runs as root, it continues as the server's user: the owner of data_dir or, while
 * that is missing or empty, of the TLS key. New files then belong to that user. The process keeps
 * no capability, so read the files that root names before this call. With `creates_dirs`,
 * data_dir and watermark_dir are first created for that user. Call it before starting a thread.
 * Errors: KM_ERR_IO. */
enum km_err km_service_user_enter(const struct km_server_conf *conf, bool creates_dirs,
                                  struct km_error *error) KM_CHECKED;

/* Returns the server's user as km_service_user_enter determines it, or 0 if it is not known. */
uid_t km_service_user_find(const struct km_server_conf *conf);

/* Makes a process of root continue as `uid`, with no more access than that user has. Errors:
 * KM_ERR_DENIED. */
enum km_err km_service_user_become(uid_t uid, struct km_error *error) KM_CHECKED;
