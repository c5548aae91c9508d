/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the directory of a SoftHSMv2 token, and never writes to it. The functions log nothing, and
 * their reasons call the token, file or object "it". Main thread.
 */
#pragma once

#include "common/pkcs11/attr.h"
#include "common/util/secret.h"
#include "common/object/metadata.h"

#include <dirent.h>

/* --- softhsm_file.c: the format of a file --- */

#define SOFTHSM_FILE_MAX (1024 * 1024) /* bytes */
#define SOFTHSM_KEY_LEN 32             /* bytes of the AES key that encrypts private objects */

#define SOFTHSM_DAMAGED "it is damaged (%s)" KM_REMEDY "use another copy of the token"

/* The attributes of one file, in wire form. It points into itself, so it must not be copied. */
struct softhsm_file {
    struct km_secret content; /* the caller fills and frees it */
    Kmw__Attr *attrs[KM_ATTRS_MAX];
    size_t n_attrs;

    Kmw__Attr storage[KM_ATTRS_MAX];
    bool is_bytes[KM_ATTRS_MAX];
};

/* Decodes file->content in place, so that all values stay in locked memory. `key` decrypts a
 * private object, and is NULL for token.object. Errors: KM_ERR_CORRUPT, KM_ERR_NOMEM. */
enum km_err softhsm_file_decode(struct softhsm_file *file, const struct km_secret *key,
                                struct km_error *error) KM_CHECKED;

/* Decrypts the token's key with the user PIN. `token` is the decoded token.object. The caller frees
 * `ret`. Errors: KM_ERR_DENIED (a wrong PIN), KM_ERR_CORRUPT, KM_ERR_NOMEM. */
enum km_err softhsm_file_unlock(struct softhsm_file *token, const struct km_secret *pin,
                                struct km_secret *ret, struct km_error *error) KM_CHECKED;

/* --- softhsm_object.c: an object as keymoot would store it --- */

struct softhsm_object {
    struct softhsm_file file;

    /* The attributes that are not secret, with CKA_PUBLIC_KEY_INFO or CKA_CHECK_VALUE computed from
     * the key. After a failure, it has at most those that name the object. */
    Kml__Metadata *metadata;

    /* The values of a key or data object. They point into `file`. */
    Kml__Attr *secrets[KM_ATTRS_MAX];
    size_t n_secrets;
    Kml__Attr storage[KM_ATTRS_MAX];

    const char *warning; /* what will differ from SoftHSMv2 (static), or NULL */
};

/* Decodes object->file.content with the token's `key`. The rest of `object` must be zeroed. Call
 * softhsm_object_fini afterwards, also after a failure. Errors: KM_ERR_CORRUPT, KM_ERR_UNSUPPORTED,
 * KM_ERR_NOMEM. */
enum km_err softhsm_object_decode(struct softhsm_object *object, const struct km_secret *key,
                                  struct km_error *error) KM_CHECKED;

/* Wipes and frees the content of `object`. */
void softhsm_object_fini(struct softhsm_object *object);

/* --- softhsm_token.c: the directory --- */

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
