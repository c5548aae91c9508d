/* SPDX-License-Identifier: Apache-2.0
 *
 * Reference-counted keys in memory. Initializing an OpenSSL context costs about as much as a P-256
 * signature, so each key keeps a few contexts for reuse. Any thread; a mutex protects the contexts.
 */
#include "common/plaintext/loaded_key.h"

#include <openssl/evp.h>
#include <stdlib.h>

struct km_loaded_key *km_loaded_key_new(CK_OBJECT_CLASS class, CK_KEY_TYPE key_type)
{
    struct km_loaded_key *key = calloc(1, sizeof(*key));

    if (!key)
        return NULL;

    pthread_mutex_init(&key->lock, NULL);

    key->class = class;
    key->key_type = key_type;
    atomic_init(&key->refs, 1);
    return key;
}

void km_loaded_key_release(struct km_loaded_key *key)
{
    if (!key || atomic_fetch_sub(&key->refs, 1) != 1)
        return;

    for (int i = 0; i < KM_IDLE_CONTEXTS_MAX; i++)
        EVP_PKEY_CTX_free(key->idle[i].ctx);
    if (key->on_release)
        key->on_release(key->arg, key->handle);

    EVP_PKEY_free(key->pkey);
    km_secret_free(&key->raw);
    pthread_mutex_destroy(&key->lock);
    free(key);
}

EVP_PKEY_CTX *km_loaded_key_take_ctx(struct km_loaded_key *key, uint64_t kind)
{
    EVP_PKEY_CTX *ctx = NULL;

    pthread_mutex_lock(&key->lock);
    for (int i = 0; i < KM_IDLE_CONTEXTS_MAX && !ctx; i++)
        if (key->idle[i].kind == kind)
            ctx = KM_TAKE(key->idle[i].ctx);

    pthread_mutex_unlock(&key->lock);
    return ctx;
}

void km_loaded_key_put_ctx(struct km_loaded_key *key, uint64_t kind, EVP_PKEY_CTX *ctx)
{
    pthread_mutex_lock(&key->lock);
    for (int i = 0; i < KM_IDLE_CONTEXTS_MAX && ctx; i++) {
        if (key->idle[i].ctx)
            continue;

        key->idle[i].ctx = KM_TAKE(ctx);
        key->idle[i].kind = kind;
    }

    pthread_mutex_unlock(&key->lock);
    EVP_PKEY_CTX_free(ctx);
}
