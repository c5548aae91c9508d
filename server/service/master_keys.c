/* SPDX-License-Identifier: Apache-2.0
 *
 * Connects the key files, the replicated master key state and the keyring. The first request that
 * sees a changed state updates the keyring, so no request is served with outdated keys.
 */
#include "server/service/master_keys.h"

#include "common/util/file.h"
#include "server/backend/backend.h"
#include "server/backend/secret_source.h"

#include <errno.h>
#include <limits.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <unistd.h>

#define NO_VERSION UINT64_MAX

struct km_master_keys {
    struct km_store *store;
    struct km_keyring *keyring;
    const char *cluster;

    /* One reader of files at a time: a passphrase costs 64 MiB. Protects `known`, and only its
     * holder changes `secrets`. */
    pthread_mutex_t read_lock;
    struct km_known_master_key known[KM_KEY_FILES];

    pthread_mutex_t lock; /* protects all below; never held during I/O */
    struct km_key_file files[KM_KEY_FILES];
    struct km_secret secrets[KM_KEY_FILES];
    bool has_read_files;

    /* The km_store_cluster_version that `fault` and the keyring reflect. */
    _Atomic uint64_t version;
    const char *_Atomic fault;
};

struct km_master_keys *km_master_keys_new(struct km_store *store, struct km_keyring *keyring,
                                          const char *cluster,
                                          const char *const sources[KM_KEY_FILES])
{
    struct km_master_keys *keys = calloc(1, sizeof(*keys));
    if (!keys)
        return NULL;

    keys->store = store;
    keys->keyring = keyring;
    keys->cluster = cluster;
    keys->version = NO_VERSION;

    for (size_t i = 0; i < KM_KEY_FILES; i++) {
        keys->files[i].source = sources[i] ? sources[i] : "";
        keys->known[i].key = &keys->secrets[i];
    }

    pthread_mutex_init(&keys->read_lock, NULL);
    pthread_mutex_init(&keys->lock, NULL);
    return keys;
}

void km_master_keys_free(struct km_master_keys *keys)
{
    if (!keys)
        return;

    for (size_t i = 0; i < KM_KEY_FILES; i++)
        km_secret_free(&keys->secrets[i]);
    pthread_mutex_destroy(&keys->lock);
    pthread_mutex_destroy(&keys->read_lock);
    free(keys);
}

/* --- key files --- */

static bool is_missing(const char *source)
{
    char path[PATH_MAX];

    return source[0] == '\0' ||
           (km_source_path(source, path) && access(path, F_OK) != 0 && errno == ENOENT);
}

static uint64_t file_stamp(const char *source)
{
    char path[PATH_MAX];

    return km_source_path(source, path) ? km_file_stamp(path) : 0;
}

static struct km_key_file read_file(const char *source, const char *cluster,
                                    struct km_known_master_key *known, struct km_secret *ret)
{
    struct km_key_file file = {.source = source, .stamp = file_stamp(source)};

    if (!is_missing(source) &&
        km_master_key_reread(source, cluster, known, ret, &file.error) == KM_OK)
        file.has_key = km_master_key_check(ret, file.check) == KM_OK;
    return file;
}

void km_master_keys_read_files(struct km_master_keys *keys)
{
    struct km_key_file files[KM_KEY_FILES];
    struct km_secret secrets[KM_KEY_FILES] = {0};

    /* Backwards, so that a key is not missed while its file is renamed from next to current. */
    pthread_mutex_lock(&keys->read_lock);

    for (size_t i = KM_KEY_FILES; i-- > 0;)
        files[i] = read_file(keys->files[i].source, keys->cluster, &keys->known[i], &secrets[i]);

    pthread_mutex_lock(&keys->lock);
    for (size_t i = 0; i < KM_KEY_FILES; i++) {
        km_secret_free(&keys->secrets[i]);
        keys->secrets[i] = km_secret_take(&secrets[i]);
        keys->files[i] = files[i];
    }

    keys->has_read_files = true;
    if (keys->fault)
        keys->version = NO_VERSION;
    pthread_mutex_unlock(&keys->lock);
    pthread_mutex_unlock(&keys->read_lock);
}

void km_master_keys_files(struct km_master_keys *keys, struct km_key_file ret[KM_KEY_FILES])
{
    pthread_mutex_lock(&keys->lock);
    memcpy(ret, keys->files, sizeof(keys->files));
    pthread_mutex_unlock(&keys->lock);
}

/* The caller holds the lock. */
static const struct km_secret *find_secret(const struct km_master_keys *keys,
                                           ProtobufCBinaryData check)
{
    for (size_t i = 0; i < KM_KEY_FILES; i++)
        if (keys->files[i].has_key && km_master_check_is(check, keys->files[i].check))
            return &keys->secrets[i];
    return NULL;
}

bool km_master_keys_have_files_changed(struct km_master_keys *keys)
{
    struct km_key_file files[KM_KEY_FILES];

    km_master_keys_files(keys, files);
    for (size_t i = 0; i < KM_KEY_FILES; i++)
        if (files[i].stamp != file_stamp(files[i].source))
            return true;

    return false;
}

bool km_master_keys_is_only_in_memory(struct km_master_keys *keys)
{
    uint8_t check[KM_MASTER_CHECK_LEN];

    if (!km_master_keys_update(keys, NULL))
        return false;

    pthread_mutex_lock(&keys->lock);
    km_keyring_check(keys->keyring, check);

    bool expects_file = keys->has_read_files && keys->files[0].source[0] != '\0';
    bool has_file = find_secret(keys, (ProtobufCBinaryData){sizeof(check), check}) != NULL;
    pthread_mutex_unlock(&keys->lock);
    return expects_file && !has_file;
}

/* --- following the store --- */

static const char *describe_fault(struct km_keyring *keyring, const Kml__MasterKeyState *state,
                                  enum km_err err)
{
    uint8_t own[KM_MASTER_CHECK_LEN];

    if (state->check.len == 0)
        return "the cluster has no master key yet: a majority of the voters must start with the "
               "same one";
    if (err != KM_ERR_DENIED)
        return "this server cannot open the keys sealed under the master key; check its memlock "
               "limit";

    km_keyring_check(keyring, own);
    if (km_master_key_find_old(state, (ProtobufCBinaryData){sizeof(own), own}))
        return "this server's master key was replaced by a rotation; install the new key as its "
               "master_key";

    return "this server's master key is not the cluster's; install the cluster's key as its "
           "master_key";
}

/* The caller holds the lock. */
static void load_state(struct km_master_keys *keys)
{
    uint64_t version = km_store_cluster_version(keys->store);
    if (keys->version == version)
        return;

    Kml__ClusterState *cluster = km_store_cluster(keys->store);
    const Kml__MasterKeyState *state = km_cluster_master_key(cluster);
    enum km_err err = km_keyring_load(keys->keyring, find_secret(keys, state->check), state);

    keys->fault = err ? describe_fault(keys->keyring, state, err) : NULL;
    if (!err || err == KM_ERR_DENIED) /* other errors may be temporary */
        keys->version = version;
    kml__cluster_state__free_unpacked(cluster, NULL);
}

bool km_master_keys_update(struct km_master_keys *keys, struct km_error *error)
{
    if (keys->version != km_store_cluster_version(keys->store)) {
        pthread_mutex_lock(&keys->lock);
        load_state(keys);
        pthread_mutex_unlock(&keys->lock);
    }

    const char *fault = keys->fault;
    if (fault)
        km_error_set(error, "%s", fault);
    return !fault;
}

/* --- preparing a new state --- */

enum km_err km_master_keys_rotate_state(struct km_master_keys *keys, ProtobufCBinaryData check,
                                        Kml__MasterKeyState *state)
{
    pthread_mutex_lock(&keys->lock);
    const struct km_secret *next = find_secret(keys, check);
    enum km_err err = next ? km_keyring_rotate_state(keys->keyring, next, state) : KM_ERR_NOT_FOUND;
    pthread_mutex_unlock(&keys->lock);
    return err;
}

void km_master_key_state_retire(Kml__MasterKeyState *state)
{
    for (size_t i = 0; i < state->n_old_keys; i++) {
        Kml__OldMasterKey *old = state->old_keys[i];

        free(old->sealed.data);
        old->sealed = (ProtobufCBinaryData){0, NULL};
    }
}
