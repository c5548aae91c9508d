/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands `restore`, `backup verify`, `drill restore` and `recover`, for which keymoot
 * executes keymoot-admin. They run on the main thread without a server, use the standard streams,
 * and log their own errors. See docs/reference/backup.md.
 */
#pragma once

#include "common/config/conf.h"
#include "common/config/offline.h"

/* Runs one of these commands. Returns an exit status of keymoot. */
int km_recovery_run(const struct km_offline_options *options);

/* Checks a backup as km_verify_backup does, and creates the log of the server of `conf` from it.
 * The members in `conf` must be the backup's, unless `alone` makes that server the only one. Fails
 * with KM_ERR_BUSY if another known server is running, unless `ignore_running` is set. */
enum km_err km_restore(const struct km_server_conf *conf,
                       const struct km_offline_options *options) KM_CHECKED;

/* Writes the backup's master key for the server of `conf`, which may be running or have no data.
 * A file that does not yield that key is renamed first. Fails with KM_ERR_DENIED if the server's
 * data needs another key. */
enum km_err km_restore_master_key(const struct km_server_conf *conf,
                                  const struct km_offline_options *options) KM_CHECKED;

/* Opens every record of a backup with the master key and the HSM of `conf`, which may be NULL.
 * Writes no file. Fails unless every record was checked and works, or only the header was to be
 * checked. */
enum km_err km_verify_backup(const struct km_server_conf *conf,
                             const struct km_offline_options *options) KM_CHECKED;

/* Restores a backup in memory, and opens every record of the restored state as km_verify_backup
 * does. Its JSON result has the backup's origin, the ids of its objects, the counts of keys and the
 * durations. Keys that do not work are counted, and no error. */
enum km_err km_rehearse_restore(const struct km_server_conf *conf,
                                const struct km_offline_options *options) KM_CHECKED;

/* Makes the stopped server of `conf` the only member of its cluster, with everything that is in its
 * log. Errors: KM_ERR_BUSY if another member is running, unless `ignore_running` is set;
 * KM_ERR_DENIED if the operator declines; and those of data_dir.h. */
enum km_err km_recover(const struct km_server_conf *conf,
                       const struct km_offline_options *options) KM_CHECKED;
