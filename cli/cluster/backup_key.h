/* SPDX-License-Identifier: Apache-2.0
 *
 * The master key of a new backup: included, or shown to exist elsewhere. Main thread.
 */
#pragma once

#include "cli/client/cluster.h"
#include "cli/pki/local_server.h"

#include "common/util/secret.h"

/* Zero it, set the options, and call backup_key_fini at the end. */
struct backup_key {
    const char *path;          /* --master-key */
    const char *copy_path;     /* --master-key-copy */
    bool is_omitted;           /* --no-master-key */
    const char *server_config; /* --server-config */

    struct local_server server;
    struct km_secret key;  /* empty unless the backup includes it */
    struct km_secret file; /* the plain content of that key's file */
};

/* Looks for this machine's server of `cluster`. Returns whether
 * backup_key_read will try to include the master key. */
bool backup_key_prepare(struct backup_key *key, const char *cluster);

/* Reads the master key that `header` names, or checks the copy of it. If no option named a file
 * and the server's own is unusable, this only warns. Logs errors, which are those of
 * km_backup_read_master_key. */
enum km_err backup_key_read(struct backup_key *key, const Kmw__BackupHeader *header) KM_CHECKED;

/* Wipes and frees the members. */
void backup_key_fini(struct backup_key *key);
