/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes an object of a SoftHSMv2 token as keymoot would store it. The functions log nothing. No
 * state; any thread.
 */
#ifndef KM_CLI_KEYS_SOFTHSM_OBJECT_H
#define KM_CLI_KEYS_SOFTHSM_OBJECT_H

#include "cli/keys/softhsm_file.h"
#include "server/object/metadata.h"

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
 * KM_ERR_NOMEM. The reason calls the object "it". */
enum km_err softhsm_object_decode(struct softhsm_object *object, const struct km_secret *key,
                                  struct km_error *error) KM_CHECKED;

/* Wipes and frees the content of `object`. */
void softhsm_object_fini(struct softhsm_object *object);

#endif
