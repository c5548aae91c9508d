/* SPDX-License-Identifier: Apache-2.0
 *
 * Connects the key files, the replicated master key state and the keyring. The first request that
 * sees a changed state updates the keyring, so no request is served with outdated keys.
 */
#include "server/service/state/master_keys.h"

#include "common/util/log_limiter.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/secret_source.h"

#include <pthread.h>
#include <stdlib.h>

#define NO_VERSION UINT64_MAX

struct km_master_keys {
    struct km_store *store;
    struct km_backend *builtin;
    const char *sources[KM_KEY_FILES];

    pthread_mutex_t read_lock; /* keeps an older reading of the files from replacing a newer one */
    _Atomic uint64_t stamps[KM_KEY_FILES];

    pthread_mutex_t lock; /* protects all below */
    struct km_key_file files[KM_KEY_FILES];
    uint8_t check[KM_MASTER_CHECK_LEN]; /* of the keyring's master key; zeros if unknown */
    bool has_read_files;

    /* The km_store_cluster_version that `fault` and the keyring reflect. */
    _Atomic uint64_t version;
    const char *_Atomic fault;
};

struct km_master_keys *km_master_keys_new(struct km_store *store, struct km_backend *builtin,
                                          const char *const sources[KM_KEY_FILES])
{
    struct km_master_keys *keys = calloc(1, sizeof(*keys));
    if (!keys)
        return NULL;

    keys->store = store;
    keys->builtin = builtin;
    keys->version = NO_VERSION;

    for (size_t i = 0; i < KM_KEY_FILES; i++)
        keys->sources[i] = sources[i] ? sources[i] : "";

    pthread_mutex_init(&keys->read_lock, NULL);
    pthread_mutex_init(&keys->lock, NULL);
    return keys;
}

void km_master_keys_free(struct km_master_keys *keys)
{
    if (!keys)
        return;

    pthread_mutex_destroy(&keys->lock);
    pthread_mutex_destroy(&keys->read_lock);
    free(keys);
}

/* --- key files --- */

void km_master_keys_read_files(struct km_master_keys *keys, struct km_key_file *ret_synced)
{
    struct km_key_file files[KM_KEY_FILES];

    pthread_mutex_lock(&keys->read_lock);
    for (size_t i = 0; i < KM_KEY_FILES; i++)
        keys->stamps[i] = km_source_stamp(keys->sources[i]);

    bool is_read =
        keys->builtin->master_key_ops->read_files(keys->builtin, ret_synced != NULL, files);
    if (ret_synced)
        memcpy(ret_synced, files, sizeof(files));

    pthread_mutex_lock(&keys->lock);
    memcpy(keys->files, files, sizeof(files));
    keys->has_read_files = is_read;
    if (keys->fault) /* load the state again, because the files may now have the key */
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

void km_master_keys_promote(struct km_master_keys *keys, ProtobufCBinaryData current)
{
    const struct km_master_key_ops *ops = keys->builtin->master_key_ops;
    struct km_key_file files[KM_KEY_FILES];
    struct km_error error = {0};

    km_master_keys_files(keys, files);
    if (!ops->step || !files[KM_KEY_FILE_NEXT].has_key ||
        !km_master_check_is(current, files[KM_KEY_FILE_NEXT].check))
        return;

    enum km_err err = ops->step(KM_KEY_STEP_PROMOTE, current, NULL, &error);
    if (err && err != KM_ERR_NOT_FOUND)
        KM_LOG_LIMITED(KM_LOG_WARN, "cannot move next_master_key to master_key: %s",
                       KM_ERROR_TEXT(&error));
}

bool km_master_keys_own_check(struct km_master_keys *keys, uint8_t ret[KM_MASTER_CHECK_LEN])
{
    static const uint8_t unknown[KM_MASTER_CHECK_LEN];

    pthread_mutex_lock(&keys->lock);
    const struct km_key_file *file = &keys->files[KM_KEY_FILE_CURRENT];
    memcpy(ret, file->has_key ? file->check : keys->check, KM_MASTER_CHECK_LEN);
    pthread_mutex_unlock(&keys->lock);
    return memcmp(ret, unknown, sizeof(unknown)) != 0;
}

bool km_master_keys_have_files_changed(struct km_master_keys *keys)
{
    for (size_t i = 0; i < KM_KEY_FILES; i++)
        if (keys->stamps[i] != km_source_stamp(keys->sources[i]))
            return true;

    return false;
}

bool km_master_keys_is_only_in_memory(struct km_master_keys *keys, struct km_error *ret_problem)
{
    if (!km_master_keys_update(keys, NULL))
        return false;

    pthread_mutex_lock(&keys->lock);
    bool lacks_file = keys->has_read_files && keys->sources[KM_KEY_FILE_CURRENT][0] != '\0' &&
                      !km_key_files_hold(keys->files, keys->check);
    const struct km_key_file current = keys->files[KM_KEY_FILE_CURRENT];
    pthread_mutex_unlock(&keys->lock);

    /* The device's own error tells whether it has lost its key, or is only failing. */
    if (lacks_file && current.is_locked)
        km_error_set(ret_problem, "the master key is only in memory for now, so do not restart: %s",
                     KM_ERROR_TEXT(&current.error));
    else if (lacks_file)
        km_error_set(
            ret_problem,
            "the master key is only in memory, because its file was changed or removed" KM_REMEDY
            "do not restart the server; put the key back from a copy or with `keymoot restore "
            "--master-key-only`, or run `keymoot master-key rotate` with a new key on all servers");
    return lacks_file;
}

/* --- following the store --- */

static const char *describe_fault(struct km_master_keys *keys, const Kml__MasterKeyState *state,
                                  enum km_err err)
{
    if (err == KM_ERR_CLOSED)
        return "this server's key process is unavailable" KM_REMEDY "see its log";
    if (err == KM_ERR_BUSY)
        return "this server's HSM or TPM has not decrypted its master key" KM_REMEDY "see its log";
    if (state->check.len == 0)
        return "the cluster has no master key yet: a majority of the voters must start with the "
               "same one";
    if (err != KM_ERR_DENIED)
        return "this server cannot open the keys sealed under the master key" KM_REMEDY
               "check its memlock limit";

    if (km_master_key_find_old(state, km_bytes(keys->check, sizeof(keys->check))))
        return "this server's master key was replaced by a rotation" KM_REMEDY
               "install the new key as its master_key";

    return "this server's master key is not the cluster's" KM_REMEDY
           "install the cluster's key as its master_key";
}

/* The caller holds the lock. */
static void load_state(struct km_master_keys *keys)
{
    uint64_t version = km_store_cluster_version(keys->store);
    if (keys->version == version)
        return;

    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(keys->store);
    const Kml__MasterKeyState *state = km_cluster_master_key(cluster);
    ProtobufCBinaryData packed = {0, NULL};

    enum km_err err = km_message_pack(&state->base, &packed);
    if (!err)
        err = keys->builtin->master_key_ops->load(keys->builtin, packed, keys->check);
    free(packed.data);

    keys->fault = err ? describe_fault(keys, state, err) : NULL;
    if (!err || err == KM_ERR_DENIED) /* other errors may be temporary */
        keys->version = version;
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
        km_error_set_constant(error, fault);
    return !fault;
}
