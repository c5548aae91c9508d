/* SPDX-License-Identifier: Apache-2.0
 *
 * What a backup's header says about its origin and about the keys that a restore needs. Functions
 * log their own errors. Any thread.
 */
#pragma once

#include "common/backup/file.h"
#include "common/object/keyset_list.h"

#include <stdio.h>

/* Writes the numbers of the key sets that the backup's records need, ascending, and returns their
 * count. */
size_t km_backup_needed_sets(const Kmw__BackupHeader *header, uint32_t ret[KM_KEYSETS_MAX]);

/* Prints a backup's origin and the keys that it needs to standard output. */
void km_backup_print_header(const struct km_backup *backup);

/* What is known to outlast the servers. All data is borrowed. */
struct km_proofs {
    bool has_shares;              /* a quorum of them has opened the backup */
    const char *master_key_place; /* what holds the key, apart from the backup; NULL: unknown */
    const uint32_t *spare_sets;   /* the numbers of the key sets that a spare HSM has */
    size_t n_spare_sets;
    const char *spare_evidence; /* how that is known */
    bool has_hsm_only_keys;     /* a spare HSM has all native and adopted keys */
};

/* Lists everything that restoring a backup needs in the result's field `needs`, and says for each
 * item whether `proofs` covers it. Also prints the list, unless `stream` is NULL. */
void km_backup_list_needs(const Kmw__BackupHeader *header, const struct km_proofs *proofs,
                          FILE *stream);

/* Derives the key from the `content` of a file that holds a master key in hexadecimal or a
 * passphrase, and checks that it is the key that `header` names. `path` is only for messages. The
 * caller frees `ret`. Errors, not logged: KM_ERR_DENIED (another key), as
 * km_master_key_file_decode. */
enum km_err km_backup_decode_master_key(const Kmw__BackupHeader *header, const char *path,
                                        ProtobufCBinaryData content, struct km_secret *ret,
                                        struct km_error *error) KM_CHECKED;

/* Reads the file `path` once, and decodes it as above. `ret_content`, unless NULL, receives the
 * bytes that were checked. The caller frees both results. Errors: as above, and KM_ERR_IO. */
enum km_err km_backup_read_master_key(const Kmw__BackupHeader *header, const char *path,
                                      struct km_secret *ret,
                                      struct km_secret *ret_content) KM_CHECKED;
