/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates, encrypts and replaces master key files. Each step writes one file atomically, and leaves
 * files with which the server can start. A lock on their directory keeps a command and the monitor
 * from changing them at the same time.
 */
#include "config.h"

#include "common/seal/master_key_file.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/tls_key.h"
#include "common/seal/key_envelope.h"
#include "common/seal/secret_source.h"

#include <openssl/rand.h>

#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <libgen.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

#define COPIES_MAX 256
#define TLS_KEY_MAX 8192 /* bytes; leaves room for the header within KM_KEY_FILE_MAX */
#define CHECK_PATTERN "????????????????????????????????"
#define COPY_PATH_SIZE (PATH_MAX + sizeof(CHECK_PATTERN))

struct files {
    char current[PATH_MAX];
    char next[PATH_MAX];
    struct km_storage_key storage; /* of `current` */
    glob_t copies;                 /* of master keys, named `current`.CHECK_VALUE */
    int lock_fd;
};

enum km_err km_master_key_write(const char *path, const struct km_secret *key,
                                const struct km_storage_key *storage, enum km_file_policy policy,
                                struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret random = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    if (km_secret_new(&random, KM_MASTER_KEY_LEN) != KM_OK ||
        km_secret_new(&text, KM_HEX_SIZE(KM_MASTER_KEY_LEN)) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);
    if (!key && RAND_priv_bytes(random.data, KM_MASTER_KEY_LEN) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "OpenSSL's random number generator failed");

    km_hex_encode(key ? key->data : random.data, KM_MASTER_KEY_LEN, (char *)text.data, text.len);
    text.data[text.len - 1] = '\n';
    KM_TRY(km_storage_seal(storage, &text, error));
    return km_file_write(path, 0600, text.data, text.len, policy, error);
}

/* Call files_close afterwards, also after a failure. */
static enum km_err files_open(char *const sources[KM_KEY_FILES], struct files *ret,
                              struct km_error *error)
{
    char text[PATH_MAX + COPY_PATH_SIZE];

    *ret = (struct files){.lock_fd = -1};
    for (size_t i = 0; i < KM_KEY_FILES; i++)
        if (strncmp(sources[i], "file:", strlen("file:")) != 0 ||
            !km_source_path(sources[i], i == KM_KEY_FILE_CURRENT ? ret->current : ret->next))
            return km_fail(error, KM_ERR_CONF,
                           "keymoot does not write to %s" KM_REMEDY
                           "first change to a file: source (docs/reference/master-key.md)",
                           sources[i]);

    const char *directory = dirname(strcpy(text, ret->current));
    ret->lock_fd = open(directory, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (ret->lock_fd < 0 || flock(ret->lock_fd, LOCK_EX) != 0)
        return km_fail(error, KM_ERR_IO, "cannot lock %s: %s", directory, strerror(errno));

    snprintf(text, sizeof(text), "%s." CHECK_PATTERN, km_glob_escape(ret->current).text);
    int rc = glob(text, GLOB_ERR, NULL, &ret->copies);
    if (rc != 0 && rc != GLOB_NOMATCH)
        return km_fail(error, KM_ERR_IO, "cannot list %s.*: %s", ret->current, strerror(errno));

    return km_master_key_file_storage(ret->current, &ret->storage, error);
}

static void files_close(struct files *files)
{
    globfree(&files->copies);
    km_closep(&files->lock_fd);
}

/* --- changing the protection --- */

typedef enum km_err content_check(const char *path, const struct km_secret *content,
                                  struct km_error *error);

static enum km_err check_master_key(const char *path, const struct km_secret *content,
                                    struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    return km_master_key_file_decode(path, content->data, content->len, NULL,
                                     (ProtobufCBinaryData){0}, &key, error);
}

static enum km_err check_tls_key(const char *path, const struct km_secret *content,
                                 struct km_error *error)
{
    static const char certificate[] = "CERTIFICATE-----";

    /* Certificates are read without the hardware, and the encrypted file must stay readable. */
    if (memmem(content->data, content->len, certificate, strlen(certificate)) ||
        content->len > TLS_KEY_MAX)
        return km_fail(
            error, KM_ERR_CONF,
            "%s contains more than a private key" KM_REMEDY "move the key to its own file", path);

    return km_tls_key_decode(path, content, NULL, error);
}

/* Opens `edit`, and moves the file's content to locked memory. */
static enum km_err begin_edit(struct km_file_edit *edit, const char *path, struct km_secret *ret,
                              struct km_error *error)
{
    KM_CLEANUP(km_freep) uint8_t *data = NULL;
    size_t len = 0;

    KM_TRY(km_file_edit_begin(edit, path, KM_KEY_FILE_MAX, &data, &len, error));

    bool has_memory = km_secret_new(ret, len + 1) == KM_OK;
    if (has_memory) {
        memcpy(ret->data, data, len);
        km_secret_shrink(ret, len);
    }

    km_wipe(data, len);
    return has_memory ? KM_OK : km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);
}

/* Rewrites the file under `storage`, unless it has that key. Either way, `check` must accept it. */
static enum km_err reseal_file(const char *path, content_check *check,
                               const struct km_storage_key *storage, bool *was_plain,
                               struct km_error *error)
{
    KM_CLEANUP(km_file_edit_end) struct km_file_edit edit = {.dir_fd = -1, .fd = -1};
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    struct km_storage_key before;

    KM_TRY(begin_edit(&edit, path, &content, error));
    km_storage_parse(&content, &before);
    KM_TRY(km_storage_unseal(path, &content, error));
    KM_TRY(check(path, &content, error));
    if (km_storage_key_equal(&before, storage))
        return KM_OK;

    KM_TRY(km_storage_seal(storage, &content, error));
    KM_TRY(km_file_edit_commit(&edit, content.data, content.len, error));
    if (before.protection == KM_PROTECTION_NONE) {
        km_file_erase_unlinked(edit.fd);
        *was_plain = true;
    }

    return KM_OK;
}

static enum km_err protect_file(const char *path, const struct km_storage_key *storage,
                                bool *was_plain, struct km_error *error)
{
    return reseal_file(path, check_master_key, storage, was_plain, error);
}

static enum km_err protect_others(const struct files *files, bool *was_plain,
                                  struct km_error *error)
{
    for (size_t i = 0; i < files->copies.gl_pathc; i++) {
        const char *path = files->copies.gl_pathv[i];

        enum km_err err = protect_file(path, &files->storage, was_plain, error);

        /* The remedy after the cause is for the current key, and does not bring a copy back. */
        if (err == KM_ERR_BUSY)
            km_log(KM_LOG_WARN,
                   "skipping a copy: %s; if that device is lost, move the copy away, and "
                   "otherwise repeat this command before you erase the device",
                   error->cause);
        else if (err)
            return err;
    }

    if (!km_file_exists(files->next))
        return KM_OK;
    return protect_file(files->next, &files->storage, was_plain, error);
}

enum km_err km_master_key_protect(char *const sources[KM_KEY_FILES], enum km_protection protection,
                                  bool renews, bool *ret_was_plain, struct km_error *error)
{
    KM_CLEANUP(files_close) struct files files = {.lock_fd = -1};

    /* With the file's own storage key, protect_file only tests it. */
    KM_TRY(files_open(sources, &files, error));
    KM_TRY(protect_file(files.current, &files.storage, ret_was_plain, error));

    /* A running server reads each file as soon as it changes, so it gets the storage key first. */
    if (renews || files.storage.protection != protection) {
        KM_TRY(km_storage_key_new(protection, &files.storage, error));
        KM_TRY(km_storage_key_hand_over(&files.storage, error));
    }

    /* `keymoot doctor` does not look at the copies, so master_key is plain whenever they are. */
    if (protection == KM_PROTECTION_NONE)
        KM_TRY(protect_file(files.current, &files.storage, ret_was_plain, error));
    KM_TRY(protect_others(&files, ret_was_plain, error));
    return protect_file(files.current, &files.storage, ret_was_plain, error);
}

enum km_err km_tls_key_protect(char *const sources[KM_KEY_FILES], const char *path,
                               struct km_error *error)
{
    KM_CLEANUP(files_close) struct files files = {.lock_fd = -1};

    KM_TRY(files_open(sources, &files, error));
    if (files.storage.protection == KM_PROTECTION_NONE &&
        km_tls_key_protection(path, NULL) == KM_PROTECTION_NONE)
        return KM_OK;

    return reseal_file(path, check_tls_key, &files.storage, &(bool){false}, error);
}

enum km_err km_master_key_test_hardware(const char *source, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;
    struct km_storage_key storage;
    char path[PATH_MAX];

    if (!km_source_path(source, path) ||
        km_master_key_file_storage(path, &storage, NULL) != KM_OK ||
        storage.protection == KM_PROTECTION_NONE ||
        (storage.protection == KM_PROTECTION_TPM && geteuid() != 0))
        return KM_OK;

    enum km_err err = km_storage_key_decrypt(&storage, &value, error);
    if (err)
        km_error_amend(error, "%s is %s: %s", path, km_protection_text(storage.protection),
                       error->cause);
    return err;
}

/* --- rotating --- */

/* What the monitor remembers between two steps. */
static pthread_mutex_t step_lock = PTHREAD_MUTEX_INITIALIZER;
static EVP_PKEY *offered_pair;
static char unused_copy[COPY_PATH_SIZE]; /* of the key that was accepted but not promoted, or "" */

static const char *copy_path(const char *current, const uint8_t check[KM_MASTER_CHECK_LEN],
                             char ret[COPY_PATH_SIZE])
{
    char text[KM_HEX_SIZE(KM_MASTER_CHECK_LEN)];

    km_hex_encode(check, KM_MASTER_CHECK_LEN, text, sizeof(text));
    snprintf(ret, COPY_PATH_SIZE, "%s.%s", current, text);
    return ret;
}

static enum km_err write_copy(const struct files *files, const struct km_secret *key,
                              struct km_error *error)
{
    uint8_t check[KM_MASTER_CHECK_LEN];
    char path[COPY_PATH_SIZE];

    if (km_master_key_check(key, check) != KM_OK)
        return km_fail(error, KM_ERR_CRYPTO, "cannot compute the master key's check value");

    return km_master_key_write(copy_path(files->current, check, path), key, &files->storage,
                               KM_FILE_REPLACE, error);
}

bool km_master_key_has_copy(const char *source, const uint8_t check[KM_MASTER_CHECK_LEN])
{
    char current[PATH_MAX];
    char path[COPY_PATH_SIZE];

    return km_source_path(source, current) && access(copy_path(current, check, path), F_OK) == 0;
}

/* True if next_master_key holds a key that has a copy. Its check value is then in `ret_check`. */
static bool next_has_copy(char *const sources[KM_KEY_FILES], uint8_t ret_check[KM_MASTER_CHECK_LEN])
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    return km_master_key_read(sources[KM_KEY_FILE_NEXT], NULL, &key, NULL) == KM_OK &&
           km_master_key_check(&key, ret_check) == KM_OK &&
           km_master_key_has_copy(sources[KM_KEY_FILE_CURRENT], ret_check);
}

static enum km_err offer(struct km_secret *ret, struct km_error *error)
{
    if (km_secret_new(ret, KM_ENVELOPE_KEY_LEN) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    EVP_PKEY_free(offered_pair);
    offered_pair = km_key_envelope_new_pair(ret->data);
    if (!offered_pair)
        return km_fail(error, KM_ERR_CRYPTO, "OpenSSL cannot generate an X25519 key");
    return KM_OK;
}

static enum km_err generate(const struct km_secret *current, ProtobufCBinaryData public_keys,
                            struct km_secret *ret, struct km_error *error)
{
    size_t n = public_keys.len / KM_ENVELOPE_KEY_LEN;
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    if (km_secret_new(ret, n * sizeof(struct km_key_envelope)) != KM_OK ||
        km_secret_new(&key, KM_MASTER_KEY_LEN) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    enum km_err err = RAND_priv_bytes(key.data, KM_MASTER_KEY_LEN) == 1 ? KM_OK : KM_ERR_CRYPTO;
    for (size_t i = 0; i < n && !err; i++)
        err = km_key_envelope_seal(current, &key, public_keys.data + i * KM_ENVELOPE_KEY_LEN,
                                   (struct km_key_envelope *)ret->data + i);

    if (err)
        km_error_set(error, "cannot generate a master key: %s", km_err_text(err));
    return err;
}

static enum km_err check_next_is_writable(char *const sources[KM_KEY_FILES],
                                          const struct files *files, struct km_error *error)
{
    uint8_t check[KM_MASTER_CHECK_LEN];

    /* An operator's key may already have replaced the one in master_key, which an intruder may
     * know. The intruder could then make an envelope, and rotate to its key. */
    if (km_file_exists(files->next) && !next_has_copy(sources, check))
        return km_fail(error, KM_ERR_EXISTS,
                       "%s seems to be installed by hand" KM_REMEDY
                       "move it away, unless you have put it there and want to rotate to it "
                       "without --generate",
                       files->next);
    if (files->copies.gl_pathc >= COPIES_MAX)
        return km_fail(error, KM_ERR_FULL,
                       "there are %d earlier keys beside %s" KM_REMEDY
                       "move them and any %s to another directory",
                       COPIES_MAX, files->current, files->next);

    if (faccessat(files->lock_fd, ".", W_OK, 0) != 0)
        return km_fail(error, KM_ERR_IO,
                       "the server cannot write beside %s: %s" KM_REMEDY
                       "allow that, or install a key by hand",
                       files->current, strerror(errno));

    return KM_OK;
}

static enum km_err accept_key(char *const sources[KM_KEY_FILES], const struct files *files,
                              const struct km_secret *current,
                              const struct km_key_envelope *envelope, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    uint8_t check[KM_MASTER_CHECK_LEN];
    char path[COPY_PATH_SIZE];

    KM_TRY(check_next_is_writable(sources, files, error));
    if (km_key_envelope_open(current, offered_pair, envelope, &key) != KM_OK)
        return km_fail(
            error, KM_ERR_CRYPTO,
            "cannot decrypt the new master key after a restart or another rotation" KM_REMEDY
            "repeat `rotate --generate`");

    /* Each offer opens one envelope, so a reported key stays until the next offer withdraws it. */
    EVP_PKEY_free(offered_pair);
    offered_pair = NULL;

    /* Keep a key that root has moved, or that is from before a restart and so perhaps a restore. */
    bool discards = next_has_copy(sources, check) &&
                    strcmp(copy_path(files->current, check, path), unused_copy) == 0;

    KM_TRY(write_copy(files, &key, error));
    KM_TRY(km_master_key_write(files->next, &key, &files->storage, KM_FILE_REPLACE, error));
    if (discards)
        unlink(unused_copy);
    copy_path(files->current, envelope->check, unused_copy);
    return KM_OK;
}

static enum km_err promote(char *const sources[KM_KEY_FILES], const struct files *files,
                           const struct km_secret *replaced, ProtobufCBinaryData check,
                           struct km_error *error)
{
    uint8_t found[KM_MASTER_CHECK_LEN];

    if (!next_has_copy(sources, found) || !km_master_check_is(check, found))
        return KM_ERR_NOT_FOUND;

    unused_copy[0] = '\0';
    KM_TRY(write_copy(files, replaced, error));
    return km_file_rename(files->next, files->current, error);
}

/* Requires step_lock. */
static enum km_err run_step(char *const sources[KM_KEY_FILES], enum km_key_step step,
                            ProtobufCBinaryData data, struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(files_close) struct files files = {.lock_fd = -1};
    KM_CLEANUP(km_secret_free) struct km_secret current = KM_SECRET_EMPTY;

    KM_TRY(files_open(sources, &files, error));
    KM_TRY(km_master_key_read(sources[KM_KEY_FILE_CURRENT], NULL, &current, error));

    if (step == KM_KEY_STEP_OFFER)
        return offer(ret, error);
    if (step == KM_KEY_STEP_GENERATE)
        return generate(&current, data, ret, error);
    if (step == KM_KEY_STEP_ACCEPT && data.len == sizeof(struct km_key_envelope))
        return accept_key(sources, &files, &current, (const void *)data.data, error);
    if (step == KM_KEY_STEP_PROMOTE)
        return promote(sources, &files, &current, data, error);

    return KM_ERR_ARG;
}

enum km_err km_master_key_step(char *const sources[KM_KEY_FILES], enum km_key_step step,
                               ProtobufCBinaryData data, struct km_secret *ret,
                               struct km_error *error)
{
    /* A server keeps asking while an operator's key is in the file, so that case takes no lock. */
    if (step == KM_KEY_STEP_PROMOTE &&
        (data.len != KM_MASTER_CHECK_LEN ||
         !km_master_key_has_copy(sources[KM_KEY_FILE_CURRENT], data.data)))
        return KM_ERR_NOT_FOUND;

    pthread_mutex_lock(&step_lock);
    enum km_err err = run_step(sources, step, data, ret, error);
    pthread_mutex_unlock(&step_lock);
    return err;
}
