/* SPDX-License-Identifier: Apache-2.0
 *
 * Holds the current and the old master keys, and seals, unseals and computes MACs with them. Each
 * use of a key holds the read lock; km_keyring_load opens a complete new set of keys and then swaps
 * it in. No key is ever sealed under, or derived from, a key that it replaces. Any thread.
 */
#include "server/backend/keyring.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/seal.h"
#include "common/object/metadata.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define MAC_LEN 32
#define PURPOSES_MAX 8
#define IDLE_MACS 8

/* Associated data of the sealed keys. Neither text is a valid kml.Metadata. */
#define LABEL_PREFIX "keymoot "
#define MAC_ROOT_LABEL LABEL_PREFIX "mac root v1"
#define OLD_KEY_LABEL LABEL_PREFIX "old master key v1"

struct keys {
    struct km_master_key masters[1 + KM_OLD_MASTER_KEYS_MAX]; /* the current one first */
    size_t n_masters;
    struct km_secret mac_roots; /* MAC_LEN bytes for each generation, the first one first */
    uint32_t generation;        /* the current one */
};

/* Keyed contexts of the current generation are reused. */
struct purpose {
    char *name;
    EVP_MAC_CTX *idle[IDLE_MACS];
};

struct km_keyring {
    const struct km_algorithms *crypto;
    pthread_rwlock_t lock;
    struct keys keys;
    pthread_mutex_t purposes_lock; /* taken while `lock` is held for reading */
    struct purpose purposes[PURPOSES_MAX];
    size_t n_purposes;
};

/* --- sets of keys --- */

static void keys_fini(struct keys *keys)
{
    for (size_t i = 0; i < keys->n_masters; i++)
        km_secret_free(&keys->masters[i].secret);
    km_secret_free(&keys->mac_roots);
}

static const struct km_master_key *find_master(const struct keys *keys, const uint8_t *check)
{
    for (size_t i = 0; check && i < keys->n_masters; i++)
        if (memcmp(keys->masters[i].check, check, KM_MASTER_CHECK_LEN) == 0)
            return &keys->masters[i];
    return NULL;
}

static enum km_err add_master(struct keys *keys, const struct km_secret *key)
{
    if (key->len != KM_MASTER_KEY_LEN)
        return KM_ERR_ARG;
    if (keys->n_masters > KM_OLD_MASTER_KEYS_MAX)
        return KM_ERR_TOO_LARGE;

    struct km_master_key *master = &keys->masters[keys->n_masters];

    KM_TRY(km_secret_new_from(&master->secret, key->data, key->len));

    keys->n_masters++;
    return km_master_key_check(key, master->check);
}

/* Appends the root that `master` yields. The root does not reveal `master`. */
static enum km_err add_mac_root(const struct km_algorithms *crypto, const struct km_secret *master,
                                struct keys *keys)
{
    struct km_secret roots = KM_SECRET_EMPTY;
    size_t len = keys->mac_roots.len;

    KM_TRY(km_secret_new(&roots, len + MAC_LEN));

    if (len > 0)
        memcpy(roots.data, keys->mac_roots.data, len);
    km_secret_free(&keys->mac_roots);
    keys->mac_roots = roots;
    return km_seal_derive(crypto, master, KM_SEAL_KDF_SALT, strlen(KM_SEAL_KDF_SALT),
                          MAC_ROOT_LABEL, roots.data + len, MAC_LEN);
}

static enum km_err open_mac_roots(const struct km_algorithms *crypto,
                                  const Kml__MasterKeyState *state, struct keys *keys)
{
    const ProtobufCBinaryData label = km_text_bytes(MAC_ROOT_LABEL);

    if (state->mac_roots.len > 0)
        KM_TRY(km_unseal(crypto, &keys->masters[0], &label, &state->mac_roots, &keys->mac_roots));
    else
        KM_TRY(add_mac_root(crypto, &keys->masters[0].secret, keys));

    keys->generation = state->mac_generation;
    if (keys->mac_roots.len != ((uint64_t)keys->generation + 1) * MAC_LEN)
        return KM_ERR_CORRUPT;
    return KM_OK;
}

static enum km_err open_old_key(const struct km_algorithms *crypto, const Kml__OldMasterKey *old,
                                struct keys *keys)
{
    const ProtobufCBinaryData label = km_text_bytes(OLD_KEY_LABEL);
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    KM_TRY(km_unseal(crypto, &keys->masters[0], &label, &old->sealed, &key));
    KM_TRY(add_master(keys, &key));
    if (!km_master_check_is(old->check, keys->masters[keys->n_masters - 1].check))
        return KM_ERR_CORRUPT;
    return KM_OK;
}

/* Fills `keys`, which is zeroed. The caller calls keys_fini, also on failure. */
static enum km_err open_keys(const struct km_algorithms *crypto, const struct km_secret *key,
                             const Kml__MasterKeyState *state, struct keys *keys)
{
    KM_TRY(add_master(keys, key));
    if (!state || !km_master_check_is(state->check, keys->masters[0].check))
        return KM_ERR_DENIED;

    KM_TRY(open_mac_roots(crypto, state, keys));
    for (size_t i = 0; i < state->n_old_keys; i++)
        if (state->old_keys[i]->sealed.len > 0)
            KM_TRY(open_old_key(crypto, state->old_keys[i], keys));
    return KM_OK;
}

/* --- the keyring --- */

static void clear_purposes(struct km_keyring *keyring)
{
    for (size_t i = 0; i < keyring->n_purposes; i++) {
        free(keyring->purposes[i].name);
        for (int k = 0; k < IDLE_MACS; k++)
            EVP_MAC_CTX_free(keyring->purposes[i].idle[k]);
    }

    memset(keyring->purposes, 0, sizeof(keyring->purposes));
    keyring->n_purposes = 0;
}

KM_DEFINE_CLEANUP(keyring_freep, struct km_keyring, km_keyring_free)

enum km_err km_keyring_new(const struct km_algorithms *crypto, const struct km_secret *key,
                           struct km_keyring **ret)
{
    KM_CLEANUP(keyring_freep) struct km_keyring *keyring = calloc(1, sizeof(*keyring));

    if (!keyring)
        return KM_ERR_NOMEM;

    keyring->crypto = crypto;
    pthread_rwlock_init(&keyring->lock, NULL);
    pthread_mutex_init(&keyring->purposes_lock, NULL);

    KM_TRY(add_master(&keyring->keys, key));
    KM_TRY(add_mac_root(crypto, key, &keyring->keys));
    *ret = KM_TAKE(keyring);
    return KM_OK;
}

void km_keyring_free(struct km_keyring *keyring)
{
    if (!keyring)
        return;

    clear_purposes(keyring);
    keys_fini(&keyring->keys);
    pthread_mutex_destroy(&keyring->purposes_lock);
    pthread_rwlock_destroy(&keyring->lock);
    free(keyring);
}

enum km_err km_keyring_load(struct km_keyring *keyring, const struct km_secret *key,
                            const Kml__MasterKeyState *state)
{
    struct keys keys = {0};

    pthread_rwlock_wrlock(&keyring->lock);
    enum km_err err =
        open_keys(keyring->crypto, key ? key : &keyring->keys.masters[0].secret, state, &keys);
    if (err) {
        keys_fini(&keys);
    } else {
        keys_fini(&keyring->keys);
        keyring->keys = keys;
        clear_purposes(keyring);
    }

    pthread_rwlock_unlock(&keyring->lock);
    return err;
}

void km_keyring_check(struct km_keyring *keyring, uint8_t ret[KM_MASTER_CHECK_LEN])
{
    pthread_rwlock_rdlock(&keyring->lock);
    memcpy(ret, keyring->keys.masters[0].check, KM_MASTER_CHECK_LEN);
    pthread_rwlock_unlock(&keyring->lock);
}

/* --- rotation --- */

/* Replaces the content of `field` with `key`, sealed under `next`. */
static enum km_err seal_key(const struct km_algorithms *crypto, const struct km_master_key *next,
                            const char *label, const struct km_secret *key,
                            ProtobufCBinaryData *field)
{
    const ProtobufCBinaryData data = km_text_bytes(label);

    free(field->data);
    *field = (ProtobufCBinaryData){0, NULL};
    return km_seal(crypto, next, &data, key, field);
}

/* Moves the current key's check value to a new first entry of the old keys. */
static enum km_err prepend_old_key(Kml__MasterKeyState *state)
{
    Kml__OldMasterKey **list = realloc(state->old_keys, (state->n_old_keys + 1) * sizeof(*list));
    if (!list)
        return KM_ERR_NOMEM;

    state->old_keys = list;

    Kml__OldMasterKey *old = malloc(sizeof(*old));
    if (!old)
        return KM_ERR_NOMEM;

    kml__old_master_key__init(old);
    old->check = state->check;
    state->check = (ProtobufCBinaryData){0, NULL};

    memmove(list + 1, list, state->n_old_keys++ * sizeof(*list));
    list[0] = old;
    return KM_OK;
}

static enum km_err seal_keys(const struct km_algorithms *crypto, const struct keys *keys,
                             const struct km_secret *next_key, Kml__MasterKeyState *state)
{
    struct km_master_key next = {.secret = *next_key}; /* borrowed */

    KM_TRY(km_master_key_check(next_key, next.check));
    KM_TRY(km_metadata_bytes(&state->check, next.check, sizeof(next.check)));
    KM_TRY(seal_key(crypto, &next, MAC_ROOT_LABEL, &keys->mac_roots, &state->mac_roots));

    for (size_t i = 0; i < state->n_old_keys; i++) {
        Kml__OldMasterKey *old = state->old_keys[i];

        /* open_keys has loaded the key that is being replaced, and each one that has a seal. */
        if (i == 0 || old->sealed.len > 0)
            KM_TRY(seal_key(crypto, &next, OLD_KEY_LABEL,
                            &find_master(keys, old->check.data)->secret, &old->sealed));
    }

    return KM_OK;
}

enum km_err km_keyring_rotate_state(struct km_keyring *keyring, const struct km_secret *next,
                                    Kml__MasterKeyState *state)
{
    KM_CLEANUP(keys_fini) struct keys before = {0};
    KM_CLEANUP(keys_fini) struct keys after = {0};

    pthread_rwlock_rdlock(&keyring->lock);
    enum km_err err = open_keys(keyring->crypto, &keyring->keys.masters[0].secret, state, &before);
    pthread_rwlock_unlock(&keyring->lock);
    if (err)
        return err;

    KM_TRY(prepend_old_key(state));
    KM_TRY(add_mac_root(keyring->crypto, next, &before));
    KM_TRY(seal_keys(keyring->crypto, &before, next, state));
    state->mac_generation++;
    state->is_resealing = true;

    /* Opening also compares each old key with its check value. */
    KM_TRY(open_keys(keyring->crypto, next, state, &after));
    return km_secret_equal(&before.mac_roots, &after.mac_roots) ? KM_OK : KM_ERR_CORRUPT;
}

/* --- seals --- */

enum km_err km_keyring_seal(struct km_keyring *keyring, const ProtobufCBinaryData *metadata,
                            const struct km_secret *secret, ProtobufCBinaryData *ret)
{
    pthread_rwlock_rdlock(&keyring->lock);
    enum km_err err = km_seal(keyring->crypto, &keyring->keys.masters[0], metadata, secret, ret);
    pthread_rwlock_unlock(&keyring->lock);
    return err;
}

enum km_err km_keyring_unseal(struct km_keyring *keyring, const ProtobufCBinaryData *metadata,
                              const ProtobufCBinaryData *seal, struct km_secret *ret)
{
    /* The keyring's own sealed keys must not pass for objects. */
    if (metadata->len >= strlen(LABEL_PREFIX) &&
        memcmp(metadata->data, LABEL_PREFIX, strlen(LABEL_PREFIX)) == 0)
        return KM_ERR_CORRUPT;

    pthread_rwlock_rdlock(&keyring->lock);
    const struct km_master_key *key =
        find_master(&keyring->keys, km_seal_master_check(seal->data, seal->len));
    enum km_err err = key ? km_unseal(keyring->crypto, key, metadata, seal, ret) : KM_ERR_CORRUPT;
    pthread_rwlock_unlock(&keyring->lock);
    return err;
}

/* --- MACs --- */

static enum km_err compute_mac(EVP_MAC_CTX *ctx, const uint8_t *data, size_t len,
                               uint8_t ret[MAC_LEN])
{
    size_t n = 0;
    bool is_done = ctx && (len == 0 || EVP_MAC_update(ctx, data, len) == 1) &&
                   EVP_MAC_final(ctx, ret, &n, MAC_LEN) == 1 && n == MAC_LEN;

    km_openssl_clear_errors();
    return is_done ? KM_OK : KM_ERR_CRYPTO;
}

/* The caller holds `purposes_lock`. Returns NULL if the table is full. */
static struct purpose *find_purpose(struct km_keyring *keyring, const char *name)
{
    for (size_t i = 0; i < keyring->n_purposes; i++)
        if (strcmp(keyring->purposes[i].name, name) == 0)
            return &keyring->purposes[i];
    if (keyring->n_purposes == PURPOSES_MAX)
        return NULL;

    struct purpose *purpose = &keyring->purposes[keyring->n_purposes];
    purpose->name = strdup(name);
    if (!purpose->name)
        return NULL;

    keyring->n_purposes++;
    return purpose;
}

/* Returns NULL if no context is idle. */
static EVP_MAC_CTX *take_mac(struct km_keyring *keyring, const char *name)
{
    EVP_MAC_CTX *ctx = NULL;

    pthread_mutex_lock(&keyring->purposes_lock);
    struct purpose *purpose = find_purpose(keyring, name);
    for (int i = 0; purpose && i < IDLE_MACS && !ctx; i++)
        ctx = KM_TAKE(purpose->idle[i]);

    pthread_mutex_unlock(&keyring->purposes_lock);
    return ctx;
}

/* Keeps `ctx` for the next use, with nothing left in it but the key. */
static void return_mac(struct km_keyring *keyring, const char *name, EVP_MAC_CTX *ctx)
{
    bool is_reset = ctx && EVP_MAC_init(ctx, NULL, 0, NULL) == 1;

    pthread_mutex_lock(&keyring->purposes_lock);
    struct purpose *purpose = is_reset ? find_purpose(keyring, name) : NULL;
    for (int i = 0; purpose && i < IDLE_MACS && ctx; i++)
        if (!purpose->idle[i])
            purpose->idle[i] = KM_TAKE(ctx);

    pthread_mutex_unlock(&keyring->purposes_lock);
    EVP_MAC_CTX_free(ctx);
}

/* `ret` borrows from `keys`. */
static enum km_err find_root(const struct keys *keys, const char *purpose, uint32_t generation,
                             struct km_secret *ret)
{
    if (generation > keys->generation)
        return KM_ERR_CLOSED;

    if (strcmp(purpose, "session") != 0 && strcmp(purpose, KM_INVITATION_PURPOSE) != 0) {
        *ret = (struct km_secret){.data = keys->mac_roots.data + (size_t)generation * MAC_LEN,
                                  .len = MAC_LEN};
        return KM_OK;
    }

    /* These two alone grant access, so they must end with their master key. */
    if (keys->generation - generation >= keys->n_masters)
        return KM_ERR_CORRUPT;

    *ret = keys->masters[keys->generation - generation].secret;
    return KM_OK;
}

enum km_err km_keyring_mac(struct km_keyring *keyring, const char *purpose, uint32_t generation,
                           const uint8_t *data, size_t len, uint8_t ret[32])
{
    struct km_secret root;

    pthread_rwlock_rdlock(&keyring->lock);
    if (generation == KM_MAC_CURRENT)
        generation = keyring->keys.generation;

    bool is_current = generation == keyring->keys.generation;
    EVP_MAC_CTX *ctx = is_current ? take_mac(keyring, purpose) : NULL;

    enum km_err err = find_root(&keyring->keys, purpose, generation, &root);
    if (!err && !ctx)
        ctx = km_seal_new_mac(keyring->crypto, &root, purpose);
    if (!err)
        err = compute_mac(ctx, data, len, ret);

    if (is_current)
        return_mac(keyring, purpose, ctx);
    else
        EVP_MAC_CTX_free(ctx);

    pthread_rwlock_unlock(&keyring->lock);
    return err;
}
