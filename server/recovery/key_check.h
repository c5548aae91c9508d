/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the keys of a backup with the back ends that a server would use. Main thread. All
 * functions log their own errors.
 */
#pragma once

#include "server/backend/backend.h"
#include "server/store/store.h"
#include "common/config/conf.h"

/* Counts of records with secret content. */
struct km_key_counts {
    size_t working;
    size_t unusable;
    size_t unchecked; /* no HSM is configured, or it lacks these native or adopted keys */
};

/* Starts the sandboxed back end for the HSM of `conf` and waits until it is up. The sandbox also
 * hides the file `secret_path`, which may be NULL. Close `*ret` with ops->close. Errors: KM_ERR_IO,
 * as km_hsm_open. */
enum km_err km_key_check_open_hsm(const struct km_server_conf *conf, const char *secret_path,
                                  struct km_backend **ret) KM_CHECKED;

/* Checks by content that `hsm` holds every key set that `header` names. Errors: KM_ERR_NOT_FOUND.
 */
enum km_err km_key_check_sets(struct km_backend *hsm, const Kmw__BackupHeader *header) KM_CHECKED;

/* Opens every record of `store` and prints a line for each one that does not work. Takes
 * `master_key`. `hsm` may be NULL; otherwise `store` must outlive it. Errors: as km_builtin_open
 * and km_keyring_load. */
enum km_err km_key_check_records(struct km_store *store, struct km_secret *master_key,
                                 struct km_backend *hsm, struct km_key_counts *ret) KM_CHECKED;

/* Prints a line for each key or secret that waits for its erasure or its promotion. The lost part
 * of the log may have canceled the former and completed the latter. */
void km_key_check_print_unfinished(struct km_store *store);
