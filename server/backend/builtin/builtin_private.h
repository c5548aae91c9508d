/* SPDX-License-Identifier: Apache-2.0
 *
 * Declarations that the built-in back end's files share.
 */
#pragma once

#include "server/backend/builtin/builtin.h"
#include "server/backend/builtin/crypto.h"
#include "common/seal/secret_source.h"

/* The master keys' files and their content (key_files.c). */
struct km_key_files {
    const char *cluster;
    char *sources[KM_KEY_FILES]; /* borrowed; NULL: no file */

    /* One reader at a time: a passphrase costs 64 MiB. Protects `known` and `wanted`, and only
     * its holder changes `keys`. */
    pthread_mutex_t read_lock;
    struct km_known_master_key known[KM_KEY_FILES];
    uint8_t wanted[KM_MASTER_CHECK_LEN]; /* of the last state that was to be loaded */
    size_t wanted_len;                   /* 0 before the first */

    pthread_mutex_t lock; /* protects all below; never held during I/O */
    struct km_secret keys[KM_KEY_FILES];
    bool uses_next; /* the keyring's master key was last seen only in next_master_key */
};

struct km_builtin {
    struct km_backend base;
    struct km_algorithms crypto;
    struct km_key_cache *cache;
    struct km_key_files files;
};

/* Returns the state of a back end that comes from km_builtin_open. */
static inline struct km_builtin *km_builtin_of(struct km_backend *backend)
{
    return (struct km_builtin *)backend;
}

extern const struct km_master_key_ops km_builtin_master_key_ops;

/* Stores `rv` in `error`. Returns KM_BE_OK for CKR_OK, and otherwise KM_BE_ARG. */
enum km_backend_result km_builtin_result(CK_RV rv, struct km_error *error);

/* Authenticates the record and returns a reference to its key; see km_loaded_key_release. */
enum km_backend_result km_builtin_load(struct km_backend *backend, const Kml__Object *object,
                                       struct km_loaded_key **ret, struct km_error *error);

/* Sets Metadata.backend, packs the metadata, and seals `secret` (may be NULL) with it. The caller
 * frees the fields of `ret`. */
enum km_backend_result km_builtin_seal_object(struct km_backend *backend, Kml__Metadata *metadata,
                                              const struct km_secret *secret, Kml__Object *ret,
                                              struct km_error *error);

/* Performs `use` with a loaded key. The caller wipes and frees `*ret`. Errors: see km_use_fn. */
CK_RV km_builtin_use_loaded(struct km_backend *backend, struct km_loaded_key *key,
                            const struct km_mech *mech, const Kmw__CryptoRequest *use,
                            uint8_t **ret, size_t *ret_len);

/* The request handlers that are in builtin_derive.c. */
km_backend_call_fn km_builtin_derive;
km_backend_call_fn km_builtin_wrap;
km_backend_call_fn km_builtin_unwrap;
km_backend_call_fn km_builtin_encapsulate;
km_backend_call_fn km_builtin_decapsulate;
