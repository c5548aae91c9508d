/* SPDX-License-Identifier: Apache-2.0
 *
 * The steps of a restore, most of which verifying and rehearsing a backup take too. They log their
 * errors. Main thread.
 */
#pragma once

#include "common/seal/master_key_file.h"
#include "server/recovery/contents.h"
#include "server/recovery/key_check.h"
#include "common/config/known_servers.h"
#include "server/recovery/recovery.h"

struct km_restore_job {
    const struct km_server_conf *conf; /* NULL: verifying without a server.conf */
    const struct km_offline_options *options;
    bool is_restore;
    bool is_rehearsal;
    const struct km_member *members; /* of the restored cluster */
    size_t n_members;
    struct km_known_servers known;

    struct km_backup backup;
    struct km_secret master_key; /* empty: to be taken from the backup */
    struct km_backend *hsm;

    /* The file of --master-key, as the caller saw it. */
    bool has_key_file;
    struct km_secret named_key;
    struct km_storage_key storage; /* for writing it */

    /* Known once the shares were given. */
    int64_t shares_ms; /* spent waiting for them */
    struct km_backup_payload payload;
    struct km_secret key_file; /* replaces an included file that is not the key's */
    struct km_store *store;
    struct km_key_counts keys;
    char summary[KM_CONTENTS_TEXT_MAX];
};

/* Closes the HSM, and frees what the steps have put into `job`. */
void km_restore_job_fini(struct km_restore_job *job);

/* Reads the files that the command line names, which may be readable only by root, and continues as
 * the server's user. */
enum km_err km_restore_read_inputs(struct km_restore_job *job) KM_CHECKED;

/* Finds the master key and the key sets. Unless only the header is to be checked, then asks for the
 * shares, loads job->store and opens every record. */
enum km_err km_restore_check_contents(struct km_restore_job *job) KM_CHECKED;

/* --- single steps, in the order of their use --- */

/* Reads the backup, prints its header, and checks its cluster and its signer. */
enum km_err km_restore_read_header(struct km_restore_job *job) KM_CHECKED;

/* Chooses how a new key file is protected, and sets job->storage. Only a file: source can be
 * encrypted. */
enum km_err km_restore_prepare_storage_key(struct km_restore_job *job) KM_CHECKED;

/* Fails, without logging, if the server's TLS key cannot be decrypted. No backup has that key, and
 * the restored server would wait for it in vain. */
enum km_err km_restore_check_tls_key(const struct km_server_conf *conf, struct km_error *error);

/* Fails if this user may not create `path`. */
enum km_err km_restore_check_key_is_writable(const char *path) KM_CHECKED;

/* Shows the signer and asks for a confirmation, unless a fingerprint was given. */
enum km_err km_restore_confirm_signer(const struct km_restore_job *job) KM_CHECKED;

/* Asks for the shares, decrypts the backup, and loads job->store and an included master key. */
enum km_err km_restore_decrypt(struct km_restore_job *job) KM_CHECKED;

/* Records the backup in job->store, and begins a new history with a review. Every server must
 * arrive at the same state, so this depends on nothing but the backup. */
void km_restore_begin_history(struct km_restore_job *job);

/* Writes an included master key to the file of --master-key, if there are both. */
enum km_err km_restore_write_master_key(struct km_restore_job *job) KM_CHECKED;

/* Prints how the server's master key is protected, or warns that the server will not find it. */
void km_restore_print_protection(struct km_restore_job *job);
