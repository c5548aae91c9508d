/* SPDX-License-Identifier: Apache-2.0
 *
 * The lock with which programs take turns to replace a file. Only users who can write the file's
 * directory can hold it, so a mere reader cannot delay a change. Any thread.
 */
#pragma once

#include "common/util/error.h"

#include <limits.h>
#include <stdbool.h>

#define KM_FILE_LOCK_WAIT_S 10 /* if the holders only write a few files */

/* Starts zeroed. */
struct km_file_lock {
    bool is_held;
    int fd;
    char path[PATH_MAX]; /* of the lock file */
};

/* Locks the name `path`, whether or not it exists, and waits at most `wait_s` seconds for another
 * holder. Messages call it `name`. Errors: KM_ERR_TIMEOUT, KM_ERR_IO. */
enum km_err km_file_lock(struct km_file_lock *lock, const char *path, const char *name,
                         unsigned wait_s, struct km_error *error) KM_CHECKED;

/* Releases the lock, if it is held. */
void km_file_unlock(struct km_file_lock *lock);
