/* SPDX-License-Identifier: Apache-2.0
 *
 * Implements struct km_disk with one SQLite database (raft.db) and a watermark file, in a
 * directory of their own. docs/formats/storage.md describes the formats.
 *
 * If a write fails, the process logs the file and the error and calls _exit(KM_DISK_EXIT). Only
 * durable data has been acknowledged, so a restart can continue from what is on disk.
 *
 * The directory is created once, by km_disk_provision (keymootd --init). After that, the server
 * refuses to start if a file is missing, truncated, damaged, older than the watermark or from
 * another server. It never starts with empty state instead, because a server that has lost votes
 * or acknowledged entries must not participate.
 */
#pragma once

#include "server/disk/disk.h"

#include <uv.h>

/* The exit status after a failed write (EX_SOFTWARE). A supervisor may restart the server after
 * a delay. */
#define KM_DISK_EXIT 70

/* Creates the directory `dir` (mode 0700) with an empty database, the watermark and the identity
 * file, and syncs them. `dir` may exist if it is empty; its parent must exist. `cluster` and
 * `name` have 1 to 64 printable characters without spaces, and `server_id` is not 0. Errors:
 * KM_ERR_ARG, KM_ERR_EXISTS (not empty, possibly after an interrupted call), KM_ERR_IO. */
enum km_err km_disk_provision(const char *dir, const char *cluster, uint64_t server_id,
                              const char *name, struct km_error *error) KM_CHECKED;

/* Opens and locks a provisioned directory and starts the storage thread. Call it on `loop`'s
 * thread, where the callbacks also run. Only `bootstrap` and `close` may precede `load`; `close`
 * frees the disk.
 *
 * `watermark_dir` is a directory outside `dir` for a copy of the watermark (watermark.h), and is
 * created if necessary. If it is NULL, no copy is written or checked.
 *
 * Errors: KM_ERR_NOT_FOUND (missing or not provisioned), KM_ERR_CONF (belongs to another server
 * or cluster), KM_ERR_BUSY (locked by another process), KM_ERR_VERSION (unsupported format),
 * KM_ERR_CORRUPT (damaged or missing files), KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_disk_sqlite_open(const char *dir, const char *watermark_dir, const char *cluster,
                                uint64_t server_id, const char *name, uv_loop_t *loop,
                                struct km_disk **ret, struct km_error *error) KM_CHECKED;

/* Verifies the directory as km_disk_sqlite_open and `load` do, with the same errors, but takes no
 * lock and changes no file. Free `ret` with km_disk_state_free. If it is NULL, the database is not
 * read. While a server writes to the directory, the call may wrongly report damage. */
enum km_err km_disk_inspect(const char *dir, const char *watermark_dir, const char *cluster,
                            uint64_t server_id, const char *name, struct km_disk_state *ret,
                            struct km_error *error) KM_CHECKED;
