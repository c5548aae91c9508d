/* SPDX-License-Identifier: Apache-2.0
 *
 * The module's copy of an object's attributes. A copy is reference counted and, apart from
 * `local`, immutable: a change to the object produces a new copy. Any thread; no lock is needed.
 */
#pragma once

#include "common/util/secret.h"
#include "common/util/try.h"
#include "module/core/token_table.h"

#define KM_LOCAL_DECISIONS 4 /* mechanisms with which one key can be used in the module at once */

/* A server's decision on using a readable session key in the module, with one mechanism. */
struct km_local_decision {
    CK_MECHANISM_TYPE mechanism;
    int64_t expires_ms; /* km_boot_ms */
    CK_FLAGS functions; /* those that it permits, such as CKF_SIGN */

    /* For decryption and encryption in parts; see struct km_symmetric_job. They hold the key. */
    EVP_CIPHER_CTX *schedules[2];
};

/* The module's copy of such a key; see bulk.c. */
struct km_local_key {
    struct km_secret value; /* empty unless a decision permits its use */
    int64_t expires_ms;     /* when the last of those decisions ends */
    struct km_local_decision decisions[KM_LOCAL_DECISIONS];

    unsigned n_calls; /* that went to a server since the last pause in the key's use */
    int64_t used_ms;  /* km_boot_ms */
};

struct km_cached_object {
    unsigned refs; /* changed atomically */
    Kmw__Object *object;
    CK_OBJECT_CLASS class;
    CK_KEY_TYPE key_type; /* CKK_* for a key, CKC_* for a certificate, otherwise KM_KEY_TYPE_ANY */
    bool is_token;
    bool is_private;
    uint64_t token_version; /* Reply.token_version when the object was read */
    int64_t read_ms;        /* when the object was read (km_boot_ms) */

    /* An alias is a session copy of a sensitive token key. It has its own attributes but no key
     * material; requests name the original key. See copy_as_alias in module/api/object.c. */
    bool is_alias;
    uint8_t origin[KM_ID_LEN]; /* the id of the original key */

    struct km_local_key local; /* protected by the module lock */
};

/* Wipes the key schedules, and empties the decision. */
void km_local_decision_wipe(struct km_local_decision *decision);

/* Wipes the value and forgets the server's decisions. The count of calls stays, so that a busy
 * key is fetched again at once. */
void km_local_key_wipe(struct km_local_key *local);

/* Returns a copy with one reference, or NULL if out of memory. Takes ownership of `object`, also on
 * failure. */
struct km_cached_object *km_cached_object_new(Kmw__Object *object, uint64_t token_version);

/* As km_cached_object_new, for an alias of `origin`, which is a token key or another alias. */
struct km_cached_object *km_cached_object_new_alias(Kmw__Object *object,
                                                    const struct km_cached_object *origin);

/* Adds a reference and returns `cached`, which may be NULL. */
struct km_cached_object *km_cached_object_ref(struct km_cached_object *cached);

/* Drops a reference, and frees the copy with the last one. `cached` may be NULL. */
void km_cached_object_unref(struct km_cached_object *cached);
KM_DEFINE_CLEANUP(km_cached_object_unrefp, struct km_cached_object, km_cached_object_unref)

/* Returns the value of an attribute (borrowed), or NULL if the object does not have it. */
const ProtobufCBinaryData *km_attr_value_of(const Kmw__Object *object, CK_ATTRIBUTE_TYPE type);

/* Returns the value of a CK_BBOOL attribute, or `absent` if the object does not have it. */
bool km_cached_bool(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type, bool absent);
