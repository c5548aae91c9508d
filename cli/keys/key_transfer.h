/* SPDX-License-Identifier: Apache-2.0
 *
 * What `keymoot key import`, `export` and `trust` share: the attributes of a key from a file, and
 * the ways to wrap a key. The functions log their own errors. Main thread only.
 */
#pragma once

#include "cli/client/key.h"

#include "common/object/object.pb-c.h"

#include <openssl/evp.h>

/* Returns the attributes that follow from the public part of `pkey`, for an object of `class`. The
 * caller frees them. Returns NULL if keymoot does not support the key. */
Kml__Metadata *key_describe(const EVP_PKEY *pkey, CK_OBJECT_CLASS class);

/* Adds the attributes of `description` that C_CreateObject accepts. The template borrows them. */
void key_template_add_metadata(struct key_template *template, const Kml__Metadata *description);

/* As new_key_template, with the attributes of `description`, from which the template borrows. */
void key_template_of(const struct new_key *key, const Kml__Metadata *description,
                     struct key_template *ret);

/* How a key is wrapped. */
struct key_wrapping {
    const char *label;  /* of the wrapping key */
    const char *method; /* NULL: the first one that the wrapping key allows */

    /* key_wrapping_find sets these and `method`. The caller frees `found`, also after a failure. */
    Kmw__Reply *found;
    Kmw__Object *object; /* points into `found` */
    Kmw__Key key;
    Kmw__Mechanism mechanism;
};

/* Finds the wrapping key, which is an RSA key of `class` or, for CKO_PRIVATE_KEY, also an AES key.
 * Returns CLI_OK or the exit status. */
enum cli_exit key_wrapping_find(struct login *login, CK_OBJECT_CLASS class,
                                struct key_wrapping *wrapping);
