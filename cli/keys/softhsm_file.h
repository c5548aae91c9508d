/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes the files in the directory of a SoftHSMv2 token. The functions log nothing. No state; any
 * thread.
 */
#ifndef KM_CLI_KEYS_SOFTHSM_FILE_H
#define KM_CLI_KEYS_SOFTHSM_FILE_H

#include "common/pkcs11/attr.h"
#include "common/util/secret.h"

#define SOFTHSM_FILE_MAX (1024 * 1024) /* bytes */
#define SOFTHSM_KEY_LEN 32             /* bytes of the AES key that encrypts private objects */

#define SOFTHSM_DAMAGED "it is damaged (%s); use another copy of the token"

/* The attributes of one file, in wire form. It points into itself, so it must not be copied. */
struct softhsm_file {
    struct km_secret content; /* the caller fills and frees it */
    Kmw__Attr *attrs[KM_ATTRS_MAX];
    size_t n_attrs;

    Kmw__Attr storage[KM_ATTRS_MAX];
    bool is_bytes[KM_ATTRS_MAX];
};

/* Decodes file->content in place, so that all values stay in locked memory. `key` decrypts a
 * private object, and is NULL for token.object. Errors: KM_ERR_CORRUPT, KM_ERR_NOMEM. The reason
 * calls the file "it". */
enum km_err softhsm_file_decode(struct softhsm_file *file, const struct km_secret *key,
                                struct km_error *error) KM_CHECKED;

/* Decrypts the token's key with the user PIN. This overwrites a value in `token`, the decoded
 * token.object. The caller frees `ret`. Errors: KM_ERR_DENIED (a wrong PIN), KM_ERR_CORRUPT,
 * KM_ERR_NOMEM. */
enum km_err softhsm_file_unlock(struct softhsm_file *token, const struct km_secret *pin,
                                struct km_secret *ret, struct km_error *error) KM_CHECKED;

#endif
