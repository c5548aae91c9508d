/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates a server's Raft log atomically, for `cluster init`, `restore` and `recover`. Main
 * thread. After a failure, `dir->error` has the reason.
 */
#pragma once

#include "common/util/file.h"
#include "server/audit/audit.h"
#include "common/config/conf.h"
#include "server/disk/disk.h"

#include <limits.h>

/* The command that creates a log. */
enum km_origin { KM_ORIGIN_INIT, KM_ORIGIN_RESTORE, KM_ORIGIN_RECOVER, KM_ORIGINS };

/* The initial content of a new log. Everything is borrowed. */
struct km_new_log {
    enum km_origin origin;
    const char *source;              /* one line that identifies the command's input */
    const struct km_member *members; /* NULL: the server waits to be added to a cluster */
    size_t n_members;
    struct km_store *store;  /* the first snapshot; NULL: none */
    const char *summary;     /* one line for the audit log; NULL: no record */
    bool supersedes_old_log; /* `store` has every entry of the log that it replaces */
};

struct km_data_dir {
    const struct km_server_conf *conf;
    int lock_fd; /* -1 while the directory does not exist */
    char log[PATH_MAX];
    char old_log[PATH_MAX]; /* where `recover` keeps the log that it replaces */
    struct km_error error;
};

/* Locks the data directory of `conf` (borrowed), if it exists, against other commands and against a
 * server's start. Call km_data_dir_close also after a failure. Errors: KM_ERR_BUSY, KM_ERR_IO. */
enum km_err km_data_dir_open(const struct km_server_conf *conf, struct km_data_dir *ret) KM_CHECKED;

/* Releases the lock. */
void km_data_dir_close(struct km_data_dir *dir);

/* Checks that `log` could be created; its `store` and `summary` are not needed yet. Sets
 * `*ret_is_done` if the same command has created it and no server has started on it since. Errors:
 * KM_ERR_EXISTS, KM_ERR_CONF (this server is not among the members), KM_ERR_IO. */
enum km_err km_data_dir_check(struct km_data_dir *dir, const struct km_new_log *log,
                              bool *ret_is_done) KM_CHECKED;

/* Creates the log. With a `store`, first sets aside the copies of audit logs that have no head in
 * it. A failed database write ends the process (disk_sqlite.h), which is as safe as any other
 * interruption. Errors: as km_data_dir_check and km_disk_sqlite_open. */
enum km_err km_data_dir_create(struct km_data_dir *dir, const struct km_new_log *log) KM_CHECKED;

/* True if the data directory of `conf` has a log, which makes it a server's. Takes no lock. */
bool km_data_dir_has_log(const struct km_server_conf *conf);

/* True if `recover` has moved the old log aside but has not put the new one in its place. */
bool km_data_dir_is_half_recovered(const struct km_data_dir *dir);

/* Completes such a recovery. Errors: KM_ERR_IO. */
enum km_err km_data_dir_finish_recovery(struct km_data_dir *dir) KM_CHECKED;

/* Reads the log of a stopped server. Free `ret` with km_disk_state_free. Errors: as
 * km_disk_sqlite_open. */
enum km_err km_data_dir_load(struct km_data_dir *dir, struct km_disk_state *ret) KM_CHECKED;

/* For a starting server, before it opens the log. Errors: KM_ERR_NOT_FOUND if there is no log
 * because a command was interrupted. */
enum km_err km_data_dir_check_complete(struct km_data_dir *dir) KM_CHECKED;

/* Calls km_data_dir_check_complete and km_disk_inspect, without a lock. */
enum km_err km_data_dir_inspect(const struct km_server_conf *conf, struct km_disk_state *ret,
                                struct km_error *error) KM_CHECKED;

/* Loads the snapshot and the entries of `state` into the empty `store`. Errors: as
 * km_store_restore; KM_ERR_VERSION at an entry that cannot be applied, which is harmless unless it
 * was committed. */
enum km_err km_data_dir_replay(const struct km_disk_state *state, struct km_store *store,
                               struct km_error *error) KM_CHECKED;

/* For a starting server, after it has opened the log: removes what interrupted commands left
 * behind, and on the first start records the log's origin in `audit`. Errors: KM_ERR_IO,
 * KM_ERR_NOMEM. */
enum km_err km_data_dir_activate(struct km_data_dir *dir, struct km_audit *audit) KM_CHECKED;

/* Implements `cluster init`: creates an empty log for an initial member or, with `is_join`, for
 * a server that will be added. `ret_is_repeat` is like `ret_is_done` of km_data_dir_check.
 * Errors: as km_data_dir_create. */
enum km_err km_data_dir_init(const struct km_server_conf *conf, bool is_join, bool *ret_is_repeat,
                             struct km_error *error) KM_CHECKED;

/* Writes `reason` durably to raft/superseded, which keeps this server from starting: from then on,
 * km_data_dir_check_complete fails with KM_ERR_CONF and repeats `reason`. Errors: KM_ERR_IO. */
enum km_err km_data_dir_mark_superseded(const struct km_server_conf *conf, const char *reason,
                                        struct km_error *error) KM_CHECKED;
