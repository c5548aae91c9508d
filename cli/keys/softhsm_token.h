/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the directory of a SoftHSMv2 token, and never writes to it. The functions log nothing, and
 * their reasons call the token or object "it". Main thread only.
 */
#ifndef KM_CLI_KEYS_SOFTHSM_TOKEN_H
#define KM_CLI_KEYS_SOFTHSM_TOKEN_H

#include "cli/keys/softhsm_object.h"

#include <dirent.h>

struct softhsm_token {
    const char *directory;
    struct km_secret key;
    struct dirent **files; /* of the objects */
    size_t n_files;
};

/* Opens the token in `directory`, which is borrowed. The user PIN comes from `pin_file` or, if that
 * is NULL, from the terminal. Close `ret` also after a failure. Errors: KM_ERR_NOT_FOUND,
 * KM_ERR_UNSUPPORTED, KM_ERR_IO, and those of pin_read and softhsm_file_unlock. */
enum km_err softhsm_token_open(const char *directory, const char *pin_file,
                               struct softhsm_token *ret, struct km_error *error) KM_CHECKED;

/* Reads the object in the token's file `name` into `ret`, as softhsm_object_decode does. Errors:
 * also KM_ERR_IO. */
enum km_err softhsm_token_read(const struct softhsm_token *token, const char *name,
                               struct softhsm_object *ret, struct km_error *error) KM_CHECKED;

/* Wipes the key and frees the list of files. */
void softhsm_token_close(struct softhsm_token *token);

#endif
