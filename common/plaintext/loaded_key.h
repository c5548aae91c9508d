/* SPDX-License-Identifier: Apache-2.0
 *
 * A key that is ready for use: unsealed in this process, or loaded into an HSM.
 */
#pragma once

#include "common/pkcs11/param_set.h"
#include "common/util/secret.h"
#include "common/util/try.h"

#include <openssl/types.h>

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#define KM_IDLE_CONTEXTS_MAX 16 /* OpenSSL contexts that a key keeps for reuse */

/* Shared between threads. Only `refs` and `idle` change after the key has been loaded. */
struct km_loaded_key {
    atomic_uint refs;
    CK_OBJECT_CLASS class;
    CK_KEY_TYPE key_type;
    EVP_PKEY *pkey;                       /* public and private keys; in an HSM, RSA public keys */
    const struct km_param_set *param_set; /* public and private keys other than RSA */
    struct km_secret raw;                 /* secret keys */
    size_t len;                           /* bytes of the RSA modulus or of the secret value */
    bool has_ancestors;                   /* set by the loader if the metadata lists ancestors */

    pthread_mutex_t lock; /* protects `idle` */
    struct {
        uint64_t kind;
        EVP_PKEY_CTX *ctx;
    } idle[KM_IDLE_CONTEXTS_MAX];

    /* A key in an HSM: its handle, and a callback for the release of the last reference. */
    unsigned long handle;
    void (*on_release)(void *arg, unsigned long handle);
    void *arg;
};

/* Returns an empty key with one reference, or NULL if out of memory. */
struct km_loaded_key *km_loaded_key_new(CK_OBJECT_CLASS class, CK_KEY_TYPE key_type);

/* Releases a reference. The last one wipes and frees the key. `key` may be NULL. */
void km_loaded_key_release(struct km_loaded_key *key);
KM_DEFINE_CLEANUP(km_loaded_key_releasep, struct km_loaded_key, km_loaded_key_release)

/* Takes an idle context that was stored under `kind`, a number of the caller's choice that
 * identifies how it is initialized. Returns NULL if there is none. */
EVP_PKEY_CTX *km_loaded_key_take_ctx(struct km_loaded_key *key, uint64_t kind);

/* Stores `ctx` for reuse, or frees it if the key already has KM_IDLE_CONTEXTS_MAX. */
void km_loaded_key_put_ctx(struct km_loaded_key *key, uint64_t kind, EVP_PKEY_CTX *ctx);
