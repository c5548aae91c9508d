/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands `restore`, `backup verify`, `drill restore` and `recover`, for which keymoot
 * executes keymootd. They run on the main thread without a server, use the standard streams, and
 * log their own errors. See docs/backup.md.
 */
#ifndef KM_RECOVERY_RECOVERY_H
#define KM_RECOVERY_RECOVERY_H

#include "common/util/confirm.h"
#include "server/config/conf.h"

/* The command-line options of the same names. Strings are borrowed, and NULL if not given. */
struct km_restore_options {
    const char *from;
    const char *ca;
    const char *fingerprint;
    const char *master_key;
    const char *protection;
    bool alone;
    bool ignore_running;
    bool allow_unusable_keys;
    bool header_only;
    unsigned result_fd; /* for km_rehearse_restore */
};

/* The command-line options of `keymoot recover`. */
struct km_recover_options {
    struct km_confirm_options confirm;
    bool ignore_running;
    bool reset_policy;
};

/* True for keymootd's options --restore, --verify, --rehearse and --recover. */
bool km_recovery_is_command(const char *argument);

/* Runs the command in argv[0] with the options that follow. Returns an exit status of keymoot. */
int km_recovery_main(int argc, char **argv);

/* Checks a backup as km_verify_backup does, and creates the log of the server of `conf` from it.
 * The members in `conf` must be the backup's, unless `alone` makes that server the only one. Fails
 * with KM_ERR_BUSY if another known server is running, unless `ignore_running` is set. */
enum km_err km_restore(const struct km_server_conf *conf,
                       const struct km_restore_options *options) KM_CHECKED;

/* Opens every record of a backup with the master key and the HSM of `conf`, which may be NULL.
 * Writes no file. Fails unless every record was checked and works, or only the header was to be
 * checked. */
enum km_err km_verify_backup(const struct km_server_conf *conf,
                             const struct km_restore_options *options) KM_CHECKED;

/* Restores a backup in memory, and opens every record of the restored state as km_verify_backup
 * does. Writes a JSON object to options->result_fd with the backup's origin, the ids of its
 * objects, the counts of keys and the durations. Keys that do not work are counted, and no error.
 */
enum km_err km_rehearse_restore(const struct km_server_conf *conf,
                                const struct km_restore_options *options) KM_CHECKED;

/* Makes the stopped server of `conf` the only member of its cluster, with everything that is in its
 * log. Errors: KM_ERR_BUSY if another member is running, unless `ignore_running` is set;
 * KM_ERR_DENIED if the operator declines; and those of data_dir.h. */
enum km_err km_recover(const struct km_server_conf *conf,
                       const struct km_recover_options *options) KM_CHECKED;

#endif
