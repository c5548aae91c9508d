/* SPDX-License-Identifier: Apache-2.0
 *
 * The part of `keymoot enroll` that works with a JWT instead of an invitation. Main thread only.
 */
#pragma once

#include "cli/core/cli.h"
#include "common/util/file_lock.h"

/* The values of the options with these names, or NULL. */
struct jwt_options {
    const char *jwt;
    const char *ca;
    const char *cluster;
    struct km_option_list servers;
};

/* Writes a workload's client.conf, ca.crt, key and certificate to `dir`. `zone` may be NULL. The
 * first two files are replaced only if `is_forced`. Logs errors. Returns the exit status. */
enum cli_exit enroll_with_jwt(const struct jwt_options *options, const char *dir, const char *zone,
                              bool is_forced);

/* Both kinds of enrollment use these two. */

/* Waits for other enrollments in `dir`, which CI jobs may share. Errors: as km_file_lock. */
enum km_err enroll_lock_directory(struct km_file_lock *lock, const char *dir,
                                  struct km_error *error) KM_CHECKED;

/* Refuses to replace a client.conf that cannot be read or parsed. Errors, logged: CLI_CONF. */
enum cli_exit enroll_check_old_conf(const char *path);
