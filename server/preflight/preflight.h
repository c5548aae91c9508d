/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks that precede a server's start. A start and `keymootd --check` run the same table, and
 * a start gets its certificates and key process from it. No check changes a file, takes a lock or
 * loads an HSM's library. Main thread.
 */
#pragma once

#include "common/util/secret.h"
#include "common/config/conf.h"
#include "server/store/store.h"

#include <stdbool.h>

/* What the checks have loaded so far. Set the first two fields, and zero the rest. */
struct km_preflight {
    const struct km_server_conf *conf;
    bool uses_hardware; /* encrypted keys are decrypted, in other processes */
    struct km_tls *tls;
    struct km_backend *builtin;  /* at a start */
    struct km_secret master_key; /* otherwise */
    Kml__ClusterState *cluster;  /* from the data directory */
    bool is_data_inaccessible;
};

/* What a failed check means. */
enum km_preflight_kind {
    KM_PREFLIGHT_START,   /* a start runs this check, and refuses */
    KM_PREFLIGHT_SERVICE, /* a start fails later, or the server would not serve all its keys */
    KM_PREFLIGHT_ADVICE,  /* the server would work */
};

struct km_preflight_check {
    const char *name;
    enum km_preflight_kind kind;

    /* On failure, `error` gets the cause, which "; " and a remedy may follow. KM_ERR_DENIED means
     * that this user lacks access to a file. KM_ERR_UNDECIDED means that the check is not possible;
     * the reason is empty if an earlier failure explains that. */
    enum km_err (*run)(struct km_preflight *preflight, struct km_error *error);

    const char *remedy; /* for a cause that has none */
};

/* The checks, in order. The table ends with {0}. */
extern const struct km_preflight_check km_preflight_checks[];

/* Runs the checks of the kind KM_PREFLIGHT_START until one fails, and returns its error. */
enum km_err km_preflight_for_start(struct km_preflight *preflight,
                                   struct km_error *error) KM_CHECKED;

/* For a process beside the running server. Runs the checks until one fails, and returns its error
 * with a remedy. It omits the advice and the data's content, and decrypts keys if this user can. */
enum km_err km_preflight_for_restart(const struct km_server_conf *conf,
                                     struct km_error *error) KM_CHECKED;

/* Frees what the checks have loaded. */
void km_preflight_fini(struct km_preflight *preflight);

/* --- for the checks --- */

/* Returns the name or number of this process's user, valid until the next call. */
const char *km_preflight_user(void);

/* Checks that this user has the access `mode` (R_OK, W_OK, X_OK) to `path`, if it exists. The
 * reason names the file or directory at fault, and suggests chown only for what evidently belongs
 * to the server. Errors: KM_ERR_DENIED, KM_ERR_IO (also for a dangling symbolic link). */
enum km_err km_preflight_access(const char *path, int mode, struct km_error *error) KM_CHECKED;

/* As km_preflight_access, but suggests chown for all of the directory `tree`, which contains
 * `path`, if this user owns it. `tree` may be NULL. */
enum km_err km_preflight_access_in(const char *tree, const char *path, int mode,
                                   struct km_error *error) KM_CHECKED;

/* As km_preflight_access, but if `path` does not exist, checks that this user can create it. */
enum km_err km_preflight_access_or_create(const char *path, int mode,
                                          struct km_error *error) KM_CHECKED;

/* Checks this user's access to the files in the data directory that a start opens. */
enum km_err km_preflight_data_access(struct km_preflight *preflight,
                                     struct km_error *error) KM_CHECKED;

/* Reads and verifies the data as a start does, and sets preflight->cluster. Errors:
 * KM_ERR_NOT_FOUND if the data directory is not initialized; those of km_data_dir_inspect. */
enum km_err km_preflight_data(struct km_preflight *preflight, struct km_error *error) KM_CHECKED;

/* Checks that the external copy of the watermark can be used, if it exists. */
enum km_err km_preflight_watermark_copy(struct km_preflight *preflight,
                                        struct km_error *error) KM_CHECKED;

/* Checks that the directory for that copy can be written. */
enum km_err km_preflight_watermark(struct km_preflight *preflight,
                                   struct km_error *error) KM_CHECKED;

/* --- keymootd --check (check.c) --- */

/* Runs all checks of preflight.h on the configuration in `path`, prints the results and returns the
 * exit status. Under root, the process first becomes `user` for good; NULL selects the user that
 * the server is expected to run as. */
int km_check_main(const char *path, const char *user, bool is_json);

/* --- whether a server can listen at its addresses, or is running already (ports.c) --- */

/* Makes known to other processes that the server of `conf` is running, and on which ports. That
 * lasts until the returned descriptor is closed. Returns -1 on failure, which affects only
 * `keymootd --check`. */
int km_ports_announce(const struct km_server_conf *conf);

/* True if a running server has announced ports for the data directory of `conf`. */
bool km_ports_are_announced(const struct km_server_conf *conf);

/* Checks that every address can be bound, unless the running server has announced its port. Accepts
 * no connection, and does not hinder a server that is starting. Errors: KM_ERR_NET. */
enum km_err km_ports_check(struct km_preflight *preflight, struct km_error *error) KM_CHECKED;
