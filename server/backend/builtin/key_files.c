/* SPDX-License-Identifier: Apache-2.0
 *
 * The master key operations of the built-in back end. A master key enters the keyring only from one
 * of the two configured files, or from a seal under a key in them. Any thread.
 */
#include "server/backend/builtin/builtin_private.h"

#include "common/util/try.h"
#include "common/wire/message.h"

#include <errno.h>
#include <limits.h>
#include <unistd.h>

static bool is_missing(const char *source)
{
    char path[PATH_MAX];

    return !source || (km_source_path(source, path) && access(path, F_OK) != 0 && errno == ENOENT);
}

/* Requires either lock. */
static const struct km_secret *find_key(const struct km_key_files *files, ProtobufCBinaryData check)
{
    const Kml__MasterKeyState wanted = {.check = check};

    for (size_t i = 0; i < KM_KEY_FILES; i++)
        if (files->keys[i].len > 0 && km_master_key_matches(&files->keys[i], &wanted))
            return &files->keys[i];
    return NULL;
}

/* Records which file holds the keyring's master key, if either does. Requires the lock. */
static void note_origin(struct km_backend *backend)
{
    struct km_key_files *files = &km_builtin_of(backend)->files;
    uint8_t check[KM_MASTER_CHECK_LEN];

    km_keyring_check(backend->keyring, check);

    const struct km_secret *key = find_key(files, km_bytes(check, sizeof(check)));
    if (key)
        files->uses_next = key == &files->keys[KM_KEY_FILE_NEXT];
}

/* Returns the check value that a passphrase in file `i` should give. Trying its other forms takes
 * time, so there is none while the other file has that key. Requires read_lock. */
static ProtobufCBinaryData wanted_from(const struct km_key_files *files, size_t i)
{
    const ProtobufCBinaryData wanted = km_bytes(files->wanted, files->wanted_len);
    const struct km_secret *holder = find_key(files, wanted);

    return !holder || holder == &files->keys[i] ? wanted : (ProtobufCBinaryData){0};
}

static bool read_files(struct km_backend *backend, bool must_sync,
                       struct km_key_file ret[KM_KEY_FILES])
{
    struct km_key_files *files = &km_builtin_of(backend)->files;
    struct km_secret keys[KM_KEY_FILES] = {0};

    /* All bytes of the result go to the network process, so the padding is cleared too. */
    memset(ret, 0, KM_KEY_FILES * sizeof(*ret));
    pthread_mutex_lock(&files->read_lock);

    /* Backwards, so that a key is not missed while its file is renamed from next to current. */
    for (size_t i = KM_KEY_FILES; i-- > 0;) {
        struct km_key_file *file = &ret[i];

        files->known[i].key = &files->keys[i];
        files->known[i].wanted = wanted_from(files, i);
        enum km_err err = KM_ERR_NOT_FOUND;
        if (!is_missing(files->sources[i]))
            err = km_master_key_reread(files->sources[i], files->cluster, &files->known[i],
                                       &keys[i], &file->error);

        file->is_locked = err == KM_ERR_BUSY;
        file->has_key = err == KM_OK && km_master_key_check(&keys[i], file->check) == KM_OK;
        file->is_encrypted =
            file->has_key && km_source_protection(files->sources[i]) != KM_PROTECTION_NONE;
        file->has_hidden_bytes = file->has_key && files->known[i].has_hidden_bytes;
        if (file->has_key && must_sync)
            file->is_synced = km_source_sync(files->sources[i], &file->error) == KM_OK;
    }

    pthread_mutex_lock(&files->lock);
    for (size_t i = 0; i < KM_KEY_FILES; i++) {
        km_secret_free(&files->keys[i]);
        files->keys[i] = km_secret_take(&keys[i]);
    }

    note_origin(backend);
    pthread_mutex_unlock(&files->lock);
    pthread_mutex_unlock(&files->read_lock);
    return true;
}

/* After a rotation, master_key still holds the replaced key, which an intruder may know. Nothing
 * that the newer key protects may be sealed under it, whatever state the network process presents.
 * Requires the lock. */
static bool is_step_back(const struct km_key_files *files, const struct km_secret *target)
{
    return files->uses_next && target == &files->keys[KM_KEY_FILE_CURRENT];
}

/* From now on, a passphrase stands for the key with this check value if it can; see
 * km_master_key_find. Reads the files again if they lack that key. */
static void want_key(struct km_backend *backend, ProtobufCBinaryData check)
{
    struct km_key_files *files = &km_builtin_of(backend)->files;
    struct km_key_file unused[KM_KEY_FILES];

    if (check.len != sizeof(files->wanted))
        return;

    pthread_mutex_lock(&files->read_lock);
    bool must_read = !km_master_check_is(check, files->wanted) && !find_key(files, check);

    memcpy(files->wanted, check.data, check.len);
    files->wanted_len = check.len;
    if (must_read)
        memset(files->known, 0, sizeof(files->known));
    pthread_mutex_unlock(&files->read_lock);

    if (must_read)
        read_files(backend, false /* must_sync */, unused);
}

static enum km_err load(struct km_backend *backend, ProtobufCBinaryData packed,
                        uint8_t ret_check[KM_MASTER_CHECK_LEN])
{
    struct km_key_files *files = &km_builtin_of(backend)->files;
    KM_CLEANUP(km_message_freep)
    Kml__MasterKeyState *state = kml__master_key_state__unpack(NULL, packed.len, packed.data);
    enum km_err err;

    if (state)
        want_key(backend, state->check);

    pthread_mutex_lock(&files->lock);
    const struct km_secret *key = state ? find_key(files, state->check) : NULL;
    if (!state)
        err = KM_ERR_NOMEM;
    else if (is_step_back(files, key))
        err = KM_ERR_EXISTS;
    else
        err = km_keyring_load(backend->keyring, key, state);

    note_origin(backend);
    km_keyring_check(backend->keyring, ret_check);
    pthread_mutex_unlock(&files->lock);
    return err;
}

static enum km_err rotate(struct km_backend *backend, ProtobufCBinaryData packed,
                          ProtobufCBinaryData check, ProtobufCBinaryData *ret)
{
    struct km_key_files *files = &km_builtin_of(backend)->files;
    KM_CLEANUP(km_message_freep)
    Kml__MasterKeyState *state = kml__master_key_state__unpack(NULL, packed.len, packed.data);
    enum km_err err;

    if (!state)
        return KM_ERR_NOMEM;

    pthread_mutex_lock(&files->lock);
    const struct km_secret *next = find_key(files, check);
    if (!next)
        err = KM_ERR_NOT_FOUND;
    else if (km_master_key_matches(next, state))
        err = KM_ERR_ARG;
    else if (is_step_back(files, next))
        err = KM_ERR_EXISTS;
    else
        err = km_keyring_rotate_state(backend->keyring, next, state);
    pthread_mutex_unlock(&files->lock);

    return err ? err : km_message_pack(&state->base, ret);
}

const struct km_master_key_ops km_builtin_master_key_ops = {
    .read_files = read_files, .load = load, .rotate = rotate};

enum km_err km_builtin_open_files(const char *cluster, char *const sources[KM_KEY_FILES],
                                  struct km_backend **ret, struct km_error *error)
{
    struct km_key_file unused[KM_KEY_FILES];
    struct km_secret key = KM_SECRET_EMPTY;
    bool uses_next;

    KM_TRY(km_master_key_read_either(sources[KM_KEY_FILE_CURRENT], sources[KM_KEY_FILE_NEXT],
                                     cluster, &key, &uses_next, error));

    enum km_err err = km_builtin_open(&key, ret);
    km_secret_free(&key);
    if (err)
        return km_fail(error, err, "the built-in back end cannot start: %s", km_err_text(err));

    struct km_key_files *files = &km_builtin_of(*ret)->files;
    files->uses_next = uses_next;
    files->cluster = cluster;
    memcpy(files->sources, sources, sizeof(files->sources));
    read_files(*ret, false /* must_sync */, unused);
    return KM_OK;
}
